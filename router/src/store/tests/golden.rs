//! Loads the state directory of every released version, from `tests/golden`.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use weft_api::StoppedContainer;
use weft_fastpath::MacAddr;
use weft_gossip::{
    Admission, BootId, ClusterKey, Entropy, EntryBatch, Identity, Incarnation, Keyring, Mesh,
    MeshConfig, PeerName, SavedMembership,
};
use weft_policy::{Node, PodIndex, Policies};
use weft_testbed::Directory;

use super::{POLICY, assert_filled, filled};
use crate::policy::entries::AppliedPolicy;
use crate::routes::{Announcer, SavedRoutes};
use crate::store::io::{self, Store, protection};
use crate::store::{State, names};

const SECRET: ClusterKey = ClusterKey::Secret([9; 32]);
const SAVED_AT: Duration = Duration::from_secs(1_800_000_000);

fn config(key: [u8; 32], state: &State, directory: Vec<u8>) -> MeshConfig {
    MeshConfig {
        known_addresses: Vec::new(),
        identity: Identity::from_secret(key),
        cluster_id: state.launch.cluster_id,
        incarnation: Incarnation(state.launch.incarnation),
        boot: BootId(1),
        nickname: format!("host{}", key[0]),
        site: "default".into(),
        keyring: Keyring::new(ClusterKey::Public(SECRET.public_key())),
        unix_time: SAVED_AT,
        membership: state.membership.clone(),
        addresses: vec![([192, 0, 2, key[0]], 6783).into()],
        listen_port: 6783,
        gateway: None,
        discovery: true,
        targets: Vec::new(),
        cluster_entries: state.cluster_entries.clone(),
        directory,
    }
}

/// `host1` has only a ticket, `host2` is authorized, and `host3` is locked out. Of the tokens
/// without a host, one is revoked and two have expired.
fn assert_membership(mesh: &Mesh, now: Instant) {
    assert!(matches!(
        mesh.admission(mesh.own_record(), now),
        Ok(Admission::Pending(_))
    ));
    assert!(
        mesh.records()
            .map(|record| mesh.admission(record, now))
            .eq([Ok(Admission::Authorized)])
    );
    let mut removed = mesh.own_record().clone();
    removed.signing_key = *Identity::from_secret([3; 32]).signing_key();
    assert!(matches!(
        mesh.admission(&removed, now),
        Err(weft_gossip::Refusal::Revoked(..))
    ));
    let tokens: Vec<_> = mesh
        .tokens()
        .iter()
        .map(|token| (token.is_closed, token.hosts.len()))
        .collect();
    assert_eq!(
        tokens,
        [
            (false, 0),
            (false, 0),
            (true, 1),
            (true, 0),
            (true, 0),
            (false, 0)
        ]
    );
}

fn from_hex(text: &str) -> Vec<u8> {
    hex::decode(text.split_whitespace().collect::<String>()).unwrap()
}

/// Makes a state directory from one file of hexadecimal text for each of its files.
fn unpack(golden: &Path) -> Directory {
    let dir = Directory::new();
    for file in fs::read_dir(golden).unwrap() {
        let file = file.unwrap().path();
        let bytes = from_hex(&fs::read_to_string(&file).unwrap());
        fs::write(dir.path().join(file.file_stem().unwrap()), bytes).unwrap();
    }
    dir
}

#[test]
fn every_golden_state_directory_is_loaded_with_its_meaning() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden");
    let all = fs::read_dir(root)
        .unwrap()
        .map(|version| version.unwrap().path().join("state"));
    let unpacked: Vec<Directory> = all
        .filter(|golden| golden.exists())
        .map(|golden| unpack(&golden))
        .collect();
    // A name with a dot is another generation of a file, and `names` has a test of its own.
    let kinds = io::FILES.into_iter();
    let kinds = kinds.filter(|name| !name.contains('.') && *name != "names");
    for name in kinds.chain([protection::SECRET]) {
        assert!(
            unpacked.iter().any(|dir| dir.path().join(name).exists()),
            "add a golden file for `{name}`"
        );
    }
    for dir in unpacked {
        let (store, loaded) = Store::open(dir.path()).unwrap();
        assert_eq!(loaded.note, None);
        let state = loaded.state(dir.path()).unwrap();
        assert_filled(&State {
            cluster_entries: EntryBatch::lost(),
            membership: SavedMembership::default(),
            ..state.clone()
        });
        let kubernetes = state.policies.clone().unwrap().kubernetes.unwrap();
        let kubernetes: Policies = serde_json::from_slice(&kubernetes).unwrap();
        assert_eq!(
            kubernetes.policies[0].ingress.as_ref().unwrap()[0]
                .port_sets()
                .unwrap()[0]
                .ranges,
            [(80, 81)]
        );

        let mut pods = PodIndex::default();
        for record in store.pods() {
            pods.update(&serde_json::from_slice(&record).unwrap());
        }
        assert_eq!(pods.remote_pods().count(), 1);
        assert_eq!(pods.name_of([10, 32, 0, 9].into()), Some("shop/web"));

        let key = io::identity(dir.path()).unwrap().unwrap();
        assert_eq!(key, [1; 32]);
        #[expect(clippy::disallowed_methods, reason = "any instant will do")]
        let now = Instant::now();
        let mesh = Mesh::new(
            config(key, &state, store.directory()),
            Entropy::seeded(1),
            now,
        );
        assert_membership(&mesh, now);
        assert!(mesh.records().map(|record| &record.nickname).eq(["host2"]));
        let sets: Vec<(String, AppliedPolicy)> = mesh.cluster_entries().readable().collect();
        assert_eq!(
            sets,
            [("default/db".to_owned(), AppliedPolicy(POLICY.into()))]
        );
        let entries = mesh.cluster_entries();
        assert!(entries.in_force().all(|entry| entries.is_trusted(entry)));
    }
}

#[test]
fn the_golden_file_of_former_names_is_loaded_with_its_meaning() {
    let dir = unpack(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/0.3/names"));
    let (store, _) = Store::open(dir.path()).unwrap();
    let former = vec![weft_dns::FormerName {
        name: "db".to_owned(),
        namespace: Some("shop".to_owned()),
        network: Some("back".to_owned()),
        is_private: true,
        is_alias: true,
        hours: 7,
    }];
    assert_eq!(names::decode(&store.names(), State::default()), former);
    assert_eq!(names::encode(former), store.names());
    // `former.hex` is the same file without its header.
    let payload = fs::read(dir.path().join("former")).unwrap();
    assert_eq!(store.names(), payload);
}

/// Returns [`filled`] with the fields of `later.hex`, except its attachment.
fn filled_with_later_fields() -> State {
    let peer = PeerName::from_u64(2);
    let mut state = filled();
    state.launch.hints = vec!["host4:6783".parse().unwrap()];
    state.launch.known_addresses = vec![(peer, "192.0.2.2:6783".parse().unwrap())];
    state.host.former_bridge_mac = Some(MacAddr::new([0x0e, 0, 0, 0, 0, 9]));
    state.host.mtu = Some(1376);
    state.host.stopped = vec![StoppedContainer {
        id: "0123456789ab".into(),
        address: [10, 32, 0, 6].into(),
        namespace: Some("shop".into()),
        network: Some("back".into()),
    }];
    state.host.is_hidden = true;
    state.host.outdated = vec!["10.32.0.7/25".parse().unwrap()];
    state.policies.as_mut().unwrap().nodes = vec![Node {
        name: "node1".into(),
        peer: "peer1".into(),
        pods: ["shop/web".into()].into(),
    }];
    let announcer = Announcer {
        peer,
        incarnation: 7,
        nickname: "host2".into(),
        site: "lyon".into(),
    };
    state.routes = SavedRoutes {
        known: [("192.168.1.0/24".parse().unwrap(), announcer)].into(),
        linked: ["192.168.2.0/24".parse().unwrap()].into(),
        served: ["192.168.3.0/24".parse().unwrap()].into(),
        on_link: ["192.168.4.0/24".parse().unwrap()].into(),
        api_servers: ["192.0.2.10:6443".parse().unwrap()].into(),
    };
    let used = ["10.32.0.0/24", "10.32.1.9/32"].map(|prefix| prefix.parse().unwrap());
    state.used_prefixes = used.into();
    state
}

#[test]
fn the_fields_that_the_golden_directory_lacks_keep_their_meaning() {
    let later = include_str!("../../../../tests/golden/0.1/state-fields/later.hex");
    // Protocol Buffers merges messages that are concatenated.
    let loaded = State::decode(&[filled().encode(), from_hex(later)].concat()).unwrap();
    let rewritten = State::decode(&loaded.encode()).unwrap();
    let expected = filled_with_later_fields();
    for mut state in [loaded, rewritten] {
        let registered = state.attachments.pop().unwrap();
        assert_eq!(registered.registration.aliases, ["db"]);
        assert!(registered.registration.is_internal);
        assert_eq!(format!("{state:#?}"), format!("{expected:#?}"));
    }
}

//! Loads the state directory of every released version, from `tests/golden`.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use weft_gossip::{
    Admission, BootId, ClusterKey, Entropy, EntryBatch, Identity, Incarnation, Keyring, Mesh,
    MeshConfig, SavedMembership,
};
use weft_policy::{PodIndex, Policies};
use weft_testbed::Directory;

use super::{POLICY, assert_filled};
use crate::policy::entries::AppliedPolicy;
use crate::store::State;
use crate::store::io::{self, Store, protection};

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

/// Makes a state directory from one file of hexadecimal text for each of its files.
fn unpack(golden: &Path) -> Directory {
    let dir = Directory::new();
    for file in fs::read_dir(golden).unwrap() {
        let file = file.unwrap().path();
        let text: String = fs::read_to_string(&file)
            .unwrap()
            .split_whitespace()
            .collect();
        fs::write(
            dir.path().join(file.file_stem().unwrap()),
            hex::decode(text).unwrap(),
        )
        .unwrap();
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
    // A name with a dot is another generation of a file.
    let kinds = io::FILES.into_iter().filter(|name| !name.contains('.'));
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

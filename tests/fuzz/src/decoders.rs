//! Fuzzes stateless decoders: any input gives a value or an error, and a value must survive a round
//! trip.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use weft_api::{Attach, Request, Sensitive};
use weft_dns::{Named, Reach, Reply, Scope, Transport, Zone};
use weft_gossip::golden::Golden;
use weft_gossip::{PeerName, RawEntry, fuzz as gossip};
use weft_router::entries::kinds::reencode;
use weft_router::peers::Launch;
use weft_router::store::State;
use weft_router::store::io::{Store, StoreError};

/// An entry of any kind. The input is the kind in two bytes, the length of the ID in one, the ID
/// and the value.
pub(super) fn entry(bytes: &[u8]) {
    let Some(([high, low, length], rest)) = bytes.split_first_chunk() else {
        return;
    };
    let Some((id, value)) = rest.split_at_checked(usize::from(*length)) else {
        return;
    };
    let entry = RawEntry {
        kind: u16::from_be_bytes([*high, *low]),
        id,
        value,
    };
    if let Some(Ok(value)) = reencode(entry) {
        assert_eq!(
            reencode(RawEntry {
                value: &value,
                ..entry
            }),
            Some(Ok(value.clone())),
            "an entry reads otherwise"
        );
    }
}

/// A call of the local API.
pub(super) fn request(bytes: &[u8]) {
    if let Ok(request) = serde_json::from_slice::<Request>(bytes) {
        let _ = request.client_timeout();
        let text = serde_json::to_vec(&request).expect("a request is plain data");
        assert_eq!(
            serde_json::from_slice::<Request>(&text).expect("what we wrote is read"),
            request
        );
    }
}

/// A DNS query from a container.
pub(super) fn dns(bytes: &[u8]) {
    let mut zone = Zone::new(vec!["10.32.0.0/12".parse().expect("a range")]);
    let web = Named {
        names: ["web".into()].into(),
        addresses: ["10.32.0.1".parse().expect("an address")].into(),
        ..Named::default()
    };
    zone.replace(PeerName::from_u64(1), vec![web]);
    for (transport, longest) in [(Transport::Udp, 1232), (Transport::Tcp, 65_535)] {
        if let Reply::Answer(answer) = weft_dns::reply(
            &zone,
            Scope {
                namespace: Some("shop"),
                networks: &["weft".to_owned()],
                reach: Reach::Shared,
            },
            bytes,
            transport,
        ) {
            assert!(answer.len() <= longest, "{} bytes", answer.len());
        }
    }
    let _ = weft_dns::failure(bytes);
}

/// Seeds: queries as the C library sends them, and one with an EDNS(0) size.
pub(super) fn queries() -> Vec<Vec<u8>> {
    let query = |name: &str, kind: u8, records: u8| {
        let mut bytes = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, records];
        for label in name.split('.') {
            bytes.push(u8::try_from(label.len()).expect("a short label"));
            bytes.extend(label.bytes());
        }
        bytes.extend([0, 0, kind, 0, 1]);
        bytes
    };
    let size = [0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 0];
    vec![
        query("web.weft.internal", 1, 0),
        query("1.0.32.10.in-addr.arpa", 12, 0),
        [query("gone.weft.internal", 28, 1), size.to_vec()].concat(),
        query("example.com", 1, 0),
    ]
}

/// The persistent state, after the store's integrity check.
pub(super) fn state(bytes: &[u8]) {
    if let Ok(state) = State::decode(bytes) {
        let again = State::decode(&state.encode()).expect("what we wrote is read");
        assert_eq!(again.encode(), state.encode());
    }
}

/// The current and previous state files. The first byte is the length of the current one.
pub(super) fn store(bytes: &[u8]) {
    let Some((cut, rest)) = bytes.split_first() else {
        return;
    };
    let (current, previous) = rest.split_at(usize::from(*cut).min(rest.len()));
    let dir = directory();
    fs::write(dir.join("state"), current).expect("a directory of ours");
    fs::write(dir.join("state.previous"), previous).expect("a directory of ours");
    let (store, loaded) = match Store::open(&dir) {
        Err(StoreError::Version { .. }) => return drop(fs::remove_dir_all(&dir)),
        opened => opened.expect("damage is no error"),
    };
    if let Some(bytes) = &loaded.bytes {
        assert!(
            current.ends_with(bytes) || previous.ends_with(bytes),
            "bytes that were never written"
        );
        state(bytes);
    }
    let _ = store.erase();
}

/// A temporary directory per thread, because several threads may replay corpora at once.
fn directory() -> PathBuf {
    let thread = format!("{:?}", std::thread::current().id()).replace(['(', ')'], "-");
    let dir = std::env::temp_dir().join(format!("weft-fuzz-{}-{thread}", std::process::id()));
    fs::create_dir_all(&dir).expect("a temporary directory can be made");
    dir
}

pub(super) fn hellos() -> Vec<Vec<u8>> {
    vec![
        b"WEFT\0\x03\0\x03\0\0\0\0".to_vec(),
        b"WEFT\0\x01\0\x05\0\0\0\x03".to_vec(),
        b"GET / HTTP/1.1\r\n".to_vec(),
    ]
}

/// Seeds: a peer directory as routers store it, both truncated and whole.
pub(super) fn directories() -> Vec<Vec<u8>> {
    let whole = super::node::directory();
    vec![whole[..whole.len() / 2].to_vec(), whole]
}

pub(super) fn strangers() -> Vec<Vec<u8>> {
    let hello = &hellos()[0];
    let mut handshake = vec![255];
    handshake.extend(hello);
    handshake.extend([0, 32]);
    handshake.extend([9; 32]);
    let mut drop_by_drop = handshake.clone();
    drop_by_drop[0] = 1;
    vec![
        handshake,
        drop_by_drop,
        [vec![7], hellos()[2].clone()].concat(),
    ]
}

pub(super) fn conversations() -> Vec<Vec<u8>> {
    let heard = super::sample_messages();
    let mut each: Vec<Vec<u8>> = heard
        .iter()
        .map(|message| super::join([message, &vec![50]]))
        .collect();
    each.push(super::join(&heard));
    each
}

pub(super) fn golden() -> [Golden; 2] {
    [
        Golden::parse(include_str!("../../golden/0.1/entries/router.txt")),
        Golden::parse(include_str!("../../golden/0.1/entries/mesh.txt")),
    ]
}

/// Seeds: a golden entry of each kind that has fields.
pub(super) fn entries() -> Vec<Vec<u8>> {
    let files = golden();
    let seed = |entry: RawEntry<'_>| {
        let length = u8::try_from(entry.id.len()).expect("a short ID");
        (
            entry.kind,
            [
                &entry.kind.to_be_bytes()[..],
                &[length],
                entry.id,
                entry.value,
            ]
            .concat(),
        )
    };
    let with_fields = files
        .iter()
        .flat_map(Golden::entries)
        .filter(|entry| !entry.value.is_empty());
    with_fields
        .map(seed)
        .collect::<BTreeMap<_, _>>()
        .into_values()
        .collect()
}

pub(super) fn requests() -> Vec<Vec<u8>> {
    let attach = Attach {
        id: Some("pod".into()),
        addresses: vec!["10.32.0.9/12".into()],
        ifname: "eth0".into(),
        default_route: true,
        no_spoof_check: false,
        netns: "/var/run/netns/pod".into(),
        netns_inode: 4_026_532_000,
        timeout_ms: 1_000,
        names: vec!["web".into()],
        labels: [("app".into(), "web".into())].into(),
    };
    let requests = [
        Request::Status,
        Request::Report,
        Request::Metrics,
        Request::Settings,
        Request::Doctor,
        Request::Plan,
        Request::Hide,
        Request::Attach(attach),
        Request::SetNames {
            id: "pod".into(),
            names: vec!["web".into(), "db".into()],
            labels: [("app".into(), "web".into())].into(),
            image_labels: [].into(),
        },
        Request::Detach {
            id: None,
            netns: "pod".into(),
            netns_inode: Some(4_026_532_000),
        },
        Request::PeerAdd {
            peers: vec!["10.0.0.9:6783".into(), "[fe80::1]:1".into()],
            replace: true,
        },
        Request::PeerForget {
            peers: vec!["host".into()],
        },
        Request::PeerRemove {
            name: "host1".into(),
            force: true,
            may_return: false,
        },
        Request::PeerRemoveLost {
            names: vec!["8c1f0a3be27d9954".into()],
        },
        Request::PeerResolve {
            name: "host2".into(),
        },
        Request::SetClusterEntries {
            entries: vec!["00".into()],
        },
        Request::Stop,
        Request::Expose {
            cidr: Some("10.32.0.1/12".into()),
        },
        Request::IpamAllocate {
            id: "a".into(),
            cidr: Some("10.32.0.0/24".into()),
            timeout_ms: 100,
        },
        Request::IpamClaim {
            id: "b".into(),
            cidr: "10.32.0.7/12".into(),
            timeout_ms: 100,
        },
        Request::IpamRelease {
            id: "a".into(),
            cidr: None,
        },
        Request::IpamLookup {
            id: "a".into(),
            cidr: None,
        },
        Request::Prime { timeout_ms: 100 },
        Request::CniGc {
            network: "weft".into(),
            valid: Vec::new(),
        },
        Request::TokenIssue {
            ttl_ms: 1_000,
            reusable: true,
            admin: false,
        },
        Request::TokenRevoke {
            id: "5f1c09a2b7e4-3".into(),
        },
        Request::Join {
            hints: Vec::new(),
            keys: vec![Sensitive("00".into())],
        },
        Request::WithSecret {
            secret: Sensitive("none".into()),
            request: Box::new(Request::PeerAuthorize),
        },
        Request::CniInstalled,
        Request::CniStatus { addresses: true },
        Request::Reset { force: true },
    ];
    requests
        .iter()
        .map(|request| serde_json::to_vec(request).expect("a request is plain data"))
        .collect()
}

pub(super) fn states() -> Vec<Vec<u8>> {
    let used = super::node::state();
    vec![
        State::default().encode(),
        State {
            launch: Launch {
                incarnation: 7,
                targets: vec!["host".into()],
                ..Launch::default()
            },
            ..used.clone()
        }
        .encode(),
        used.encode(),
    ]
}

pub(super) fn stores() -> Vec<Vec<u8>> {
    let dir = directory();
    let mut stores = Vec::new();
    if let Ok((store, _)) = Store::open(&dir) {
        for bytes in [&states()[0], &b"state".to_vec()] {
            if store.save(bytes).is_ok() {
                let file = fs::read(dir.join("state")).unwrap_or_default();
                let length = u8::try_from(file.len()).unwrap_or(u8::MAX);
                stores.push([vec![length], file.clone()].concat());
                stores.push([vec![0], file].concat());
            }
        }
        let _ = store.erase();
    }
    let _ = fs::remove_dir_all(&dir);
    stores
}

/// Splits an input into its length-prefixed parts.
pub(super) fn parts(bytes: &[u8]) -> Vec<&[u8]> {
    gossip::parts(bytes)
}

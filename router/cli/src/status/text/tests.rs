//! The exact text of each status section.

use std::collections::BTreeMap;

use weft_api::{
    AttachmentState, ConnectionState, Datapath, Ipam, IpamState, Owner, PodName, Role, ThisPeer,
    Transport,
};

use super::*;

fn connection(nickname: Option<&str>, address: &str) -> Connection {
    Connection {
        address: address.to_owned(),
        remote: Some(address.to_owned()),
        transport: Transport::Tcp,
        direction: Direction::Outbound,
        state: ConnectionState::Established,
        peer: nickname.map(|_| "1111222233334444".to_owned()),
        nickname: nickname.map(str::to_owned),
        datapath: Some(Datapath::Sleeve),
        reason: Some("secret set and link not trusted".to_owned()),
        encrypted: true,
        mtu: Some(1424),
        rtt_us: Some(210),
        error: None,
        error_code: None,
        retry_in_ms: None,
    }
}

/// A status with a bit of everything.
pub(crate) fn status() -> Status {
    let retrying = Connection {
        state: ConnectionState::Retrying,
        datapath: None,
        reason: None,
        encrypted: false,
        mtu: None,
        rtt_us: None,
        error: Some("connection refused".to_owned()),
        retry_in_ms: Some(3250),
        ..connection(None, "10.0.0.3:6783")
    };
    let inbound = Connection {
        direction: Direction::Inbound,
        rtt_us: Some(12_900),
        reason: None,
        ..connection(Some("host4"), "[fd00::4]:51234")
    };
    let peer = |name: &str, nickname: &str| Peer {
        address: None,
        relay_reason: None,
        bridge_addresses: vec![[10, 47, 255, 0].into()],
        exposed: true,
        version: Some("0.1.0".to_owned()),
        name: name.to_owned(),
        nickname: nickname.to_owned(),
        site: "default".to_owned(),
        role: Role::Member,
        reachable: true,
        hops: Some(1),
        via: None,
        links: vec!["8c1f0a3be27d9954".to_owned()],
        missing_links: Vec::new(),
        problems: Vec::new(),
        relayed: vec![],
        gateway: false,
        path: vec![],
        datapath: None,
        reason: None,
        mtu: None,
        rtt_us: None,
        loss: None,
        cipher: None,
        sent_bytes: None,
        received_bytes: None,
        last_contact_ms: None,
        underlay_addresses: Vec::new(),
    };
    let far = Peer {
        role: Role::Admin,
        hops: Some(2),
        via: Some("1111222233334444".to_owned()),
        ..peer("5555666677778888", "host5")
    };
    let gone = Peer {
        reachable: false,
        hops: None,
        links: vec![],
        ..peer("9999aaaabbbbcccc", "host6")
    };
    Status {
        cluster_id: None,
        routes: Vec::new(),
        mtu: None,
        published: Vec::new(),
        egress: Vec::new(),
        policies: weft_api::PolicyStatus::default(),
        version: "0.1.0".to_owned(),
        ready: true,
        peer: ThisPeer {
            bridge_addresses: Vec::new(),
            snat_addresses: Vec::new(),
            underlay_addresses: Vec::new(),
            name: "8c1f0a3be27d9954".to_owned(),
            nickname: "host1".to_owned(),
            role: Role::Admin,
            incarnation: 3,
            site: "default".to_owned(),
            gateway: false,
        },
        encryption: true,
        rotating: false,
        targets: vec!["10.0.0.2:6783".to_owned(), "10.0.0.3:6783".to_owned()],
        connections: vec![
            connection(Some("host2"), "10.0.0.2:6783"),
            inbound,
            retrying,
        ],
        peers: vec![peer("1111222233334444", "host2"), far, gone],
        ipam: Ipam {
            state: IpamState::Ready,
            reason: None,
            range: Some("10.32.0.0/12".parse().unwrap()),
            owned: 524_288,
            used: 3,
            unowned: 0,
            reserved: 0,
            duplicates: Vec::new(),
            owners: vec![
                Owner {
                    peer: "8c1f0a3be27d9954".to_owned(),
                    nickname: "host1".to_owned(),
                    addresses: 524_288,
                    reachable: true,
                },
                Owner {
                    peer: "9999aaaabbbbcccc".to_owned(),
                    nickname: String::new(),
                    addresses: 524_288,
                    reachable: false,
                },
            ],
            free: 1_048_000,
        },
        attachments: vec![Attachment {
            id: "netns-4026532251".to_owned(),
            netns: "/run/netns/c1".to_owned(),
            interface: "eth0".to_owned(),
            mac: "0a:58:0a:20:00:01".to_owned(),
            addresses: vec!["10.32.0.1/12".parse().unwrap()],
            state: AttachmentState::Ok,
            spoof_check: true,
            default_route: false,
            pod: None,
            names: vec!["c1".to_owned(), "web".to_owned()],
            labels: weft_api::ContainerLabels::new(),
            health: weft_api::Health::Ready,
            network: None,
            is_private: false,
            networks: Vec::new(),
        }],
        exposed: vec![],
        confined: false,
        container_drops: Vec::new(),
        flow_cache: None,
        drops: BTreeMap::from([
            (weft_api::DropReason::Oversized, 2),
            (weft_api::DropReason::NoPath, 10),
        ]),
        bridge: "weft".to_owned(),
        problems: vec![],
        starting: Vec::new(),
        bad_links: vec![],
        dns: Some("169.254.32.53".parse().unwrap()),
    }
}

#[test]
fn each_section_has_a_table() {
    let expected = "  PEER   ADDRESS            STATE        DATAPATH  PATH MTU      RTT
  host2  → 10.0.0.2:6783    established  sleeve        1424  0.21 ms
  host4  ← [fd00::4]:51234  established  sleeve        1424    12 ms
  -      → 10.0.0.3:6783    retrying     -                -        -

  10.0.0.3:6783  connection refused; retry in 3.2 s
  host2          secret set and link not trusted
";
    assert_eq!(connections(&status()), expected);
    let expected = "  NICKNAME  ID                ADDRESS      ROLE    PATH       VERSION
  host1     8c1f0a3be27d9954  -            admin   local      0.1.0
  host2     1111222233334444  10.47.255.0  member  sleeve     0.1.0
  host5     5555666677778888  10.47.255.0  admin   via host2  0.1.0
  host6     9999aaaabbbbcccc  10.47.255.0  member  none       0.1.0
";
    let mut direct = status();
    for peer in &mut direct.peers {
        peer.datapath = Some(Datapath::Sleeve);
    }
    assert_eq!(peers(&direct), expected);
    let mut hidden = status();
    hidden.peers[0].exposed = false;
    assert_eq!(peers(&hidden).matches("(10.47.255.0)").count(), 1);
    assert!(peers(&hidden).contains("not exposed"));
    let expected = "  State       ready
  Range       10.32.0.0/12
  Owned here  524288
  Used here   3

  NICKNAME  ID                ADDRESSES   SHARE  REACHABLE
  -         9999aaaabbbbcccc     524288  50.0 %  no
  host1     8c1f0a3be27d9954     524288  50.0 %  yes
";
    assert_eq!(ipam(&status()), expected);
    let expected = "  ID                NAMESPACE      INTERFACE  NAMES   ADDRESS       STATE
  netns-4026532251  /run/netns/c1  eth0       c1 web  10.32.0.1/12  ok
";
    assert_eq!(attachments(&status()), expected);
}

#[test]
fn peers_of_other_sites_are_shown_with_their_gateways_and_the_quality_of_the_path() {
    let mut status = status();
    let path = ["1111222233334444", "5555666677778888"]
        .map(str::to_owned)
        .to_vec();
    let (site, datapath) = ("west".to_owned(), Some(Datapath::Sleeve));
    let (mtu, loss, rtt_us) = (Some(1450), Some(0.03), Some(23_400));
    let distant = Peer {
        site,
        path,
        datapath,
        mtu,
        loss,
        rtt_us,
        ..status.peers.remove(2)
    };
    status.peers.push(Peer {
        reachable: true,
        ..distant
    });
    let expected = "
  OTHER SITES  DATAPATH  GATEWAYS      PATH MTU  LOSS      RTT
  host6        sleeve    host2, host5      1450   3 %    23 ms
";
    assert!(peers(&status).ends_with(expected), "{}", peers(&status));
}

#[test]
fn pods_are_listed_by_their_names_in_kubernetes() {
    let mut status = status();
    let pod = |namespace: &str, name: &str| Attachment {
        id: "3f0c2a9b1c2d".repeat(5),
        pod: Some(PodName {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }),
        ..status.attachments[0].clone()
    };
    let pods = [
        pod("kube-system", "coredns-f9fd979d6-x2x4q"),
        pod("default", "web-0"),
    ];
    status.attachments.extend(pods);
    let expected = "  ID                NAMESPACE      INTERFACE  NAMES   ADDRESS       STATE
  netns-4026532251  /run/netns/c1  eth0       c1 web  10.32.0.1/12  ok

  POD NAMESPACE  POD                      ADDRESS       STATE  SANDBOX
  default        web-0                    10.32.0.1/12  ok     3f0c2a9b1c2d
  kube-system    coredns-f9fd979d6-x2x4q  10.32.0.1/12  ok     3f0c2a9b1c2d
";
    assert_eq!(attachments(&status), expected);
}

#[test]
fn docker_containers_are_listed_by_their_service_names() {
    let mut status = status();
    let container = &mut status.attachments[0];
    container.netns = "docker/78c48b79aea2".to_owned();
    container.names = ["web.shop", "shop-web-1.shop", "0c97fabc4ac4.shop"]
        .map(str::to_owned)
        .to_vec();
    container.labels.insert("app".to_owned(), "web".to_owned());
    container.network = Some("back".to_owned());
    container.is_private = true;
    let expected = "  DOCKER CONTAINER  NETWORK         ADDRESS       STATE  OTHER NAMES
  web.shop          back (private)  10.32.0.1/12  ok     shop-web-1.shop 0c97fabc4ac4.shop

  CONTAINER  LABEL
  web.shop   app=web
";
    assert_eq!(attachments(&status), expected);
}

#[test]
fn the_names_on_an_unreachable_host_are_marked() {
    let peers = status().peers;
    let container = |peer: &Peer| Endpoint {
        private_network: None,
        mac: String::new(),
        addresses: vec!["10.32.0.1".parse().unwrap()],
        peer: peer.name.clone(),
        nickname: peer.nickname.clone(),
        names: vec!["web".to_owned()],
        out_of_rotation: (!peer.reachable).then_some(weft_api::OutOfRotation::Unreachable),
    };
    let text = names(&[container(&peers[0]), container(&peers[2])]);
    assert!(
        text.ends_with("host2  -\n  web    10.32.0.1  host6  unreachable\n"),
        "{text}"
    );
}

#[test]
fn equal_reasons_are_printed_once() {
    let mut status = status();
    status.connections = ["host3", "host2"]
        .map(|name| connection(Some(name), "10.0.0.2:6783"))
        .to_vec();
    let text = connections(&status);
    assert!(
        text.ends_with("\n\n  host2, host3  secret set and link not trusted\n"),
        "{text}"
    );
}

#[test]
fn an_empty_section_says_so() {
    let mut status = status();
    (
        status.targets,
        status.connections,
        status.peers,
        status.attachments,
    ) = (vec![], vec![], vec![], vec![]);
    assert_eq!(connections(&status), "  no connections\n");
    assert_eq!(peers(&status).lines().count(), 2, "only this host");
    assert_eq!(targets(&status), "  no targets\n");
    assert_eq!(attachments(&status), "  no attachments\n");
}

#[test]
fn addresses_without_an_owner_and_duplicates_are_listed() {
    let mut status = status();
    status.ipam.unowned = 22;
    status.ipam.duplicates = vec![Duplicate {
        address: "10.32.0.7".parse().unwrap(),
        winner: "host3".to_owned(),
        winner_peer: String::new(),
        loser: "host1".to_owned(),
        loser_peer: String::new(),
        settlement: weft_api::Settlement::Disconnected,
        ended: false,
    }];
    let words = ipam(&status)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    assert!(words.contains("Without owner 22"), "{words}");
    assert!(
        words.ends_with("SETTLEMENT ENDED 10.32.0.7 host3 host1 disconnected no"),
        "{words}"
    );
}

#[test]
fn disabled_ipam_shows_no_counts() {
    let mut status = status();
    status.ipam = Ipam {
        state: IpamState::Off,
        reason: None,
        range: None,
        owned: 0,
        used: 0,
        owners: vec![],
        free: 0,
        ..status.ipam
    };
    assert_eq!(ipam(&status), "  State  off\n");
}

#[test]
fn a_host_name_is_shown_with_the_address_in_use() {
    let named = Connection {
        address: "host2:6783".to_owned(),
        ..connection(Some("host2"), "10.0.0.2:6783")
    };
    let text = connections(&Status {
        connections: vec![named],
        ..status()
    });
    assert!(text.contains("host2:6783 (10.0.0.2:6783)"), "{text}");
}

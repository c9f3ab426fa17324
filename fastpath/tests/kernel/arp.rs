//! Tests which ARP requests are flooded to other hosts, and which stay local.
//!
//! ```text
//! c0 eth0 10.32.0.1 --+
//!                     weft (host 1) ==+== VXLAN == weft (host 2) -- eth0 10.32.0.2 c1
//! c9 eth0 10.32.0.9 --+               +== sleeve port -- weft-io
//! ```

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use weft_fastpath::{HostRules, MacAddr, Underlay};

use crate::firewall::dropped_at_ports;
use crate::masquerade::converge;
use crate::mesh::mesh;
use crate::packet::{Tap, arp_request};
use crate::vxlan::containers;
use crate::world::{Namespace, attach, link};

const SHORT: Duration = Duration::from_millis(200);
const HERE: [u8; 4] = [10, 32, 0, 1];
const NEIGHBOUR: [u8; 4] = [10, 32, 0, 9];
const UNKNOWN: [u8; 4] = [10, 32, 0, 200];
const FREE: [u8; 4] = [0; 4];

/// An ARP request of the first container.
fn request(sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
    arp_request(MacAddr::from_ip(HERE.into()).octets(), sender, target)
}

fn local(addresses: &[[u8; 4]]) -> HostRules {
    let local_addresses: BTreeSet<Ipv4Addr> =
        addresses.iter().copied().map(Ipv4Addr::from).collect();
    HostRules {
        local_addresses,
        ..HostRules::default()
    }
}

#[test]
fn a_request_for_a_container_of_this_host_stays_and_all_others_travel() {
    let mesh = mesh(2, Underlay::V4);
    let containers = containers(&mesh);
    let (host, neighbour) = (&mesh.hosts[0], Namespace::new());
    attach(host, &neighbour, &link("c9", 9)).unwrap();
    let arrives = |from: (&Namespace, &str), frame: &[u8]| {
        let interfaces = [
            (&neighbour, "eth0"),
            (&containers[1], "eth0"),
            (host, "weft-io"),
        ];
        let mut taps =
            interfaces.map(|(namespace, interface)| Tap::open(namespace, interface, SHORT));
        Tap::open(from.0, from.1, SHORT).send(frame).unwrap();
        taps.each_mut()
            .map(|tap| std::iter::from_fn(|| tap.next().map(|seen| seen == frame)).any(|same| same))
    };
    let container = (&containers[0], "eth0");
    let (everywhere, stays) = ([true; 3], [true, false, false]);
    assert_eq!(
        arrives(container, &request(HERE, NEIGHBOUR)),
        everywhere,
        "without rules"
    );

    let policy = local(&[HERE, NEIGHBOUR]);
    assert_eq!(
        converge(host, &policy),
        ["create the rules for frames: the table is missing"]
    );
    assert_eq!(
        converge(host, &policy),
        Vec::<String>::new(),
        "what is read back is what was written"
    );
    assert_eq!(arrives(container, &request(HERE, NEIGHBOUR)), stays);
    assert_eq!(
        arrives((host, "weft"), &request(UNKNOWN, NEIGHBOUR)),
        stays,
        "the host itself asks"
    );
    assert_eq!(
        dropped_at_ports(host),
        [].into(),
        "a suppressed copy is no loss"
    );

    let mut reply = request(HERE, NEIGHBOUR);
    reply[21] = 2;
    for (what, frame) in [
        ("an announcement", request(HERE, HERE)),
        (
            "an announcement of an address that moves between containers",
            request(NEIGHBOUR, NEIGHBOUR),
        ),
        ("an ARP probe", request(FREE, NEIGHBOUR)),
        ("a request for an unknown address", request(HERE, UNKNOWN)),
        ("a broadcast reply", reply),
    ] {
        assert_eq!(arrives(container, &frame), everywhere, "{what}");
    }
    let mut unicast = request(HERE, NEIGHBOUR);
    unicast[..6].copy_from_slice(&[2, 0, 0, 0, 0, 99]);
    assert_eq!(
        arrives(container, &unicast),
        everywhere,
        "a request to one receiver that the bridge does not know"
    );

    // Removing the neighbour removes one set element.
    assert_eq!(
        converge(host, &local(&[HERE])),
        ["rules for frames: remove from ports/local: 10.32.0.9"]
    );
    assert_eq!(arrives(container, &request(HERE, NEIGHBOUR)), everywhere);
}

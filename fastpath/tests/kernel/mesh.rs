//! Several hosts on one underlay, each on fastpath with all others, and one container address
//! announced for each.
//!
//! ```text
//! host 1: u0 192.0.2.1, 2001:db8::1 --+
//! host 2: u0 192.0.2.2, 2001:db8::2 --+-- underlay: a bridge in a namespace of its own
//! ...
//! ```

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;

use netlink_packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::{LinkBridge, LinkUnspec, LinkVeth};
use weft_fastpath::{Desired, MacAddr, Remote, RemoteId, Underlay, Uplink, Vxlan};

use crate::world::{MTU, Namespace, desired_state, fastpath};

/// The VXLAN port and VNI of all meshes in these tests.
pub(crate) const PORT: u16 = 6784;
pub(crate) const VNI: u32 = 0xfed7;

/// The bridge MTU plus the overhead of VXLAN over IPv6.
const UNDERLAY_MTU: u32 = MTU + 70;

/// Hosts, and the wire between them.
pub(crate) struct Mesh {
    pub(crate) hosts: Vec<Namespace>,
    _underlay: Namespace,
}

/// Opens a netlink connection that plays another program on the host.
pub(crate) fn stranger() -> rtnetlink::Handle {
    let (connection, handle, _) = rtnetlink::new_connection().unwrap();
    tokio::spawn(connection);
    handle
}

/// The name of host `number`, counted from 1.
pub(crate) fn name(number: usize) -> u64 {
    0xabcd_0000_0000_0000 | (number as u64) << 32
}

/// Returns the underlay address of host `number`.
pub(crate) fn address(underlay: Underlay, number: usize) -> IpAddr {
    let low = u16::try_from(number).unwrap();
    match underlay {
        Underlay::V4 => Ipv4Addr::new(192, 0, 2, u8::try_from(low).unwrap()).into(),
        Underlay::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, low).into(),
    }
}

/// Returns the MAC address of the VXLAN device of host `number`.
pub(crate) fn device(number: usize) -> MacAddr {
    MacAddr::vxlan_of(name(number))
}

/// The IP address of the container on host `number`.
pub(crate) fn container(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 32, 0, u8::try_from(number).unwrap())
}

/// Returns host `number` as a peer on fastpath with one container.
pub(crate) fn remote(underlay: Underlay, number: usize) -> (RemoteId, Remote) {
    let endpoint = container(number);
    let remote = Remote {
        address: address(underlay, number),
        port: PORT,
        source: None,
        allows_fastpath: true,
        uplink: Some(Uplink::Fastpath),
        native: None,
        hidden: None,
        endpoints: BTreeMap::from([(MacAddr::from_ip(endpoint), vec![endpoint.into()])]),
    };
    (RemoteId(name(number)), remote)
}

/// Returns the desired state of host `me` with all of `others` on fastpath.
pub(crate) fn wants(
    me: usize,
    underlay: Underlay,
    others: impl IntoIterator<Item = usize>,
) -> Desired {
    let mut desired = desired_state();
    desired.mac = MacAddr::from_peer(name(me));
    desired.vxlan = Some(Vxlan::new(PORT, VNI, device(me)));
    desired.remotes = others
        .into_iter()
        .filter(|other| *other != me)
        .map(|it| remote(underlay, it))
        .collect();
    desired
}

/// A full mesh that has converged.
pub(crate) fn mesh(count: usize, underlay: Underlay) -> Mesh {
    let wire = Namespace::new();
    let hosts: Vec<Namespace> = (0..count).map(|_| Namespace::new()).collect();
    wire.block_on(|| async {
        let links = stranger().link();
        links
            .add(LinkBridge::new("wire").up().build())
            .execute()
            .await
            .unwrap();
        let bridge = nix::net::if_::if_nametoindex("wire").unwrap();
        for (at, host) in hosts.iter().enumerate() {
            let far = LinkUnspec::new_with_name("u0")
                .mtu(UNDERLAY_MTU)
                .setns_by_fd(host.descriptor().as_raw_fd())
                .build();
            let port = LinkVeth::new(format!("p{at}"), "unused")
                .set_info_data(netlink_packet_route::link::InfoData::Veth(vec![
                    netlink_packet_route::link::InfoVeth::Peer(far),
                ]))
                .controller(bridge)
                .mtu(UNDERLAY_MTU)
                .up();
            links.add(port.build()).execute().await.unwrap();
        }
    });
    for (at, host) in hosts.iter().enumerate() {
        host.block_on(|| async {
            let index = nix::net::if_::if_nametoindex("u0").unwrap();
            stranger()
                .link()
                .change(LinkUnspec::new_with_name("u0").up().build())
                .execute()
                .await
                .unwrap();
            for (underlay, prefix) in [(Underlay::V4, 24), (Underlay::V6, 64)] {
                let mut add = stranger()
                    .address()
                    .add_ip(index, address(underlay, at + 1), prefix);
                add.message_mut()
                    .attributes
                    .push(AddressAttribute::Flags(AddressFlags::NoDad));
                add.execute().await.unwrap();
            }
            let report = fastpath()
                .converge(&wants(at + 1, underlay, 1..=count))
                .await
                .unwrap();
            assert!(
                report.no_vxlan.is_empty()
                    && report.unmet.is_empty()
                    && report.entries_error.is_none(),
                "{report:?}"
            );
        });
    }
    Mesh {
        hosts,
        _underlay: wire,
    }
}

//! A service with a replica in each of three sites.

use weft_tests::dns;
use weft_tests::wan::{Impairment, Scope};

use super::*;
use crate::lan::visits::{Greeter, PORT, visit};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 50);

#[test]
fn clients_leave_their_site_only_when_it_has_no_replica() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("east", 2), ("near", 1), ("far", 1)])?;
        wan.disturb(
            Scope::Site(2),
            Impairment {
                delay: SECOND / 10,
                ..Impairment::default()
            },
        );
        let outside = fabric.host_on("outside", &[0])?;
        let east = targets(&wan, &hosts[..1]);
        launch(&mut hosts[..2], 1, &[])?;
        launch(&mut hosts[2..3], 1, &east)?;
        launch(&mut hosts[3..], 1, &east)?;
        settle(&mut hosts)?;
        let mut client = fabric.container("client")?;
        hosts[1].attach(&mut client)?;
        hosts[0].expect(&["publish", &format!("{VIP}:80"), &format!("web:{PORT}")])?;
        let reach = |by_name: Ipv4Addr, by_vip: &[&str]| {
            deadline::until_true("clients reach the nearest replica", 30 * SECOND, || {
                for _ in 0..8 {
                    let found = dns::resolve(client.netns(), "nearest.web")?;
                    ensure!(found == Some(by_name), "the name leads to {found:?}");
                    let server = visit(outside.netns(), (VIP, 80))??.server;
                    ensure!(
                        by_vip.contains(&server.as_str()),
                        "the VIP leads to {server}"
                    );
                }
                Ok(true)
            })
        };
        let mut replicas = Vec::new();
        let elsewhere = &["near1", "far1"][..];
        for (host, by_vip) in [
            (&hosts[3], elsewhere),
            (&hosts[2], elsewhere),
            (&hosts[0], &["east1"]),
        ] {
            let mut replica = fabric.container(&format!("web{}", replicas.len()))?;
            let greeter = Greeter::start(replica.netns(), host.name())?;
            reach(host.attach_with(&mut replica, &["--name", "web"])?, by_vip)?;
            replicas.push((replica, greeter));
        }
        hosts[0].expect(&["detach", replicas[2].0.netns().name()])?;
        reach(replicas[1].0.address(), elsewhere).map(drop)
    })
}

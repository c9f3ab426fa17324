//! Packets that conntrack calls invalid neither reset a translated connection nor leave
//! untranslated.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener};

use anyhow::{Result, ensure};
use weft_tests::{scenario, stray};

use super::visits::{Greeter, PORT, visit, wait_greeting};
use super::{SOON, Site, VIP, WITH_IPV6};

#[test]
fn masquerade_and_egress_survive_invalid_segments_and_count_them() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric, 2, None, &WITH_IPV6)?;
        site.hosts
            .iter()
            .try_for_each(|host| host.expect(&["expose"]).map(drop))?;
        site.attach_everywhere(fabric, "web")?;
        let (host, outside, server) =
            (&site.hosts[0], site.outside.netns(), site.outside.address());
        host.netns().run(|| {
            Ok(std::fs::write(
                "/proc/sys/net/ipv6/conf/all/forwarding",
                "1",
            )?)
        })?;
        let listener = outside.run(|| Ok(TcpListener::bind("[::]:80")?))?;
        for to in [IpAddr::from(server), "2001:db8:1::3".parse()?] {
            stray::is_harmless(
                site.container(0).netns(),
                (to, 80).into(),
                outside,
                &listener,
            )?;
        }
        for reason in ["invalid-reset", "invalid-untranslated"] {
            host.wait_status(reason, SOON, |status| {
                status["drops"][reason].as_u64() >= Some(2)
            })?;
        }
        let closed = visit(outside, (host.addresses()[1], 9))?;
        ensure!(closed.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused));

        let _greeter = Greeter::start(outside, "outside")?;
        host.expect(&["egress", "web", &VIP.to_string()])?;
        site.first_owner()?;
        site.containers.iter().try_for_each(|(web, _)| {
            wait_greeting(web.netns(), (server, PORT), |said| said.client == VIP)?;
            stray::is_harmless(web.netns(), (server, 80).into(), outside, &listener)
        })
    })
}

#[test]
fn a_published_service_survives_invalid_segments_with_local_and_remote_backends() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric, 2, None, &[])?;
        site.hosts
            .iter()
            .try_for_each(|host| host.expect(&["expose"]).map(drop))?;
        for (at, name, port) in [(0, "one", 81), (1, "two", 82)] {
            site.attach(fabric, at, name)?;
            site.hosts[0].expect(&["publish", &format!("{VIP}:{port}"), &format!("{name}:80")])?;
        }
        site.first_owner()?;
        for ((backend, _), port) in site.containers.iter().zip(81..) {
            let listener = backend.netns().run(|| Ok(TcpListener::bind("[::]:80")?))?;
            stray::is_harmless(
                site.outside.netns(),
                (VIP, port).into(),
                backend.netns(),
                &listener,
            )?;
        }
        Ok(())
    })
}

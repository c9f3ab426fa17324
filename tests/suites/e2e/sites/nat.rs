//! The dialling side changes its address, or a middlebox starts to drop its flow.

use super::*;

/// Makes a `change` under a TCP stream between two hosts behind gateways, twice. The containers
/// must talk again within ten seconds, and the stream must go on.
fn stream_survives(change: impl Fn(&[Host], &Wan, u8) -> Result<()>) -> Result<()> {
    scenario(|fabric| {
        let sites = Sites {
            gateways: 1,
            distance: Duration::from_millis(20),
            ..sites(2)
        };
        let (hosts, wan) = two_sites(fabric, sites)?;
        let containers = attach_each(fabric, &hosts)?;
        let (from, to) = (&containers[1], &containers[3]);
        soon(from, to)?;
        let stream = TcpFlow::start(from, to, Duration::from_millis(50))?;
        for round in 0..2 {
            change(&hosts, &wan, round)?;
            soon(from, to).with_context(|| format!("round {round}"))?;
        }
        ensure!(stream.finish()?.bytes > 0, "the stream has carried nothing");
        Ok(())
    })
}

#[test]
fn a_nat_keeps_dead_mappings_for_two_addresses_in_a_row() -> Result<()> {
    stream_survives(|_, wan, _| wan.move_public_address(1))
}

#[test]
fn a_firewall_drops_every_flow_that_it_knows_but_lets_new_ones_pass() -> Result<()> {
    stream_survives(|hosts, _, round| {
        let status = hosts[0].status()?;
        let address = connection(&status, "west1")
            .and_then(|link| link["address"].as_str())
            .context("no session")?;
        let port = address.parse::<std::net::SocketAddr>()?.port();
        let rule = format!("ip saddr 198.18.0.0/16 udp sport {port} drop");
        let table = format!(
            "table ip stuck{round} {{ chain input {{ type filter hook input priority 0; {rule}; \
             }}; }}\n"
        );
        kernel::nft(hosts[0].netns(), &table).map(drop)
    })
}

#[test]
fn the_gateway_that_dials_changes_to_another_uplink() -> Result<()> {
    stream_survives(|hosts, wan, round| {
        let uplink = format!("10.99.1.{}", 100 + round);
        wan.move_public_address(1)?;
        hosts[2]
            .netns()
            .ip(&format!("addr add {uplink}/32 dev eth1"))?;
        hosts[2]
            .netns()
            .ip(&format!(
                "route replace default via 10.99.1.254 src {uplink}"
            ))
            .map(drop)
    })
}

#[test]
fn a_dialled_gateway_that_is_killed_and_gets_a_new_address_finds_the_other_site() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
        let wan = Wan::new(fabric, &hosts)?;
        wan.set_edge(1, weft_tests::wan::Edge::OneToOne)?;
        let east = ["--site", "east", "--gateway"];
        let old = hosts[0].address();
        hosts[0].launch(&east)?;
        hosts[1].launch(&["--site", "west", "--gateway", &format!("quic://{old}")])?;
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        soon(&containers[0], &containers[1])?;
        hosts[0].kill()?;
        hosts[0]
            .netns()
            .ip(&format!("addr del {old}/24 dev eth0"))?;
        hosts[0].netns().ip("addr add 10.99.0.77/24 dev eth0")?;
        hosts[0]
            .netns()
            .ip("route replace default via 10.99.0.254")?;
        hosts[0].launch(&east)?;
        hosts[0].wait_reaches(&["west1"], Duration::from_secs(45))?;
        soon(&containers[1], &containers[0]).map(drop)
    })
}

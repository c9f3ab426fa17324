//! A link that is slower than the routers.

use weft_sleeve::rate::Rate;
use weft_tests::Netns;
use weft_tests::traffic::{Background, bind_udp};

use super::*;

fn tc(netns: &Netns, words: &str) -> Result<String> {
    netns
        .execute(Command::new("tc").args(words.split(' ')), "", 10 * SECOND)?
        .success("tc")
}

/// Sends TCP from behind the gateway `east1` through a bottleneck of 4 Mbit/s, whose FIFO of 500 ms
/// must stay short. The bottleneck is the gateway's own NIC, unless one of the gateways is given
/// the rate.
fn the_fifo_stays_short(east: Option<&str>, west: Option<&str>) -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, _wan) = build(fabric, &[("east", 2), ("west", 1)])?;
        let gateway = hosts[0].address().to_string();
        hosts[0].launch(&Vec::from_iter(
            ["--site=east", "--gateway"].into_iter().chain(east),
        ))?;
        hosts[1].launch(&["--site=east", &gateway])?;
        let target = format!("quic://{gateway}");
        hosts[2].launch(&Vec::from_iter(
            ["--site=west", "--gateway", &target]
                .into_iter()
                .chain(west),
        ))?;
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        soon(&containers[1], &containers[2])?;
        let (netns, device) = if east.or(west).is_some() {
            (fabric.netns(), "seg1")
        } else {
            (hosts[0].netns(), "eth0")
        };
        tc(
            netns,
            &format!("qdisc replace dev {device} root tbf rate 4mbit burst 32k latency 500ms"),
        )?;
        let began = deadline::now();
        let stream = TcpFlow::start(&containers[1], &containers[2], Duration::ZERO)?;
        deadline::pause(3 * SECOND);
        let mut backlogs = Vec::new();
        for _ in 0..15 {
            let shown: serde_json::Value =
                serde_json::from_str(&tc(netns, &format!("-j -s qdisc show dev {device}"))?)?;
            backlogs.push(
                shown[0]["backlog"]
                    .as_u64()
                    .context("tc shows no backlog")?,
            );
            deadline::pause(SECOND / 10);
        }
        backlogs.sort_unstable();
        ensure!(
            backlogs[backlogs.len() / 2] < 50_000,
            "the FIFO holds over 100 ms: {backlogs:?} bytes"
        );
        let kilobits = u128::from(stream.finish()?.bytes) * 8 / began.elapsed().as_millis();
        ensure_in_time!(kilobits > 3000, "the stream got {kilobits} kbit/s");
        Ok(())
    })
}

#[test]
fn a_gateway_with_an_uplink_rate_paces_what_it_relays() -> Result<()> {
    the_fifo_stays_short(Some("--uplink-rate=4mbit"), None)
}

#[test]
fn a_gateway_paces_to_the_downlink_rate_of_another() -> Result<()> {
    the_fifo_stays_short(None, Some("--downlink-rate=4mbit"))
}

#[test]
fn a_much_slower_gateway_is_used_only_while_the_other_is_gone() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, wan) = build(fabric, &[("east", 2), ("west", 1)])?;
        let east = targets(&wan, &hosts[..2]);
        let fast = hosts[0].address().to_string();
        hosts[0].launch(&["--site=east", "--gateway"])?;
        hosts[1].launch(&["--site=east", "--gateway", "--uplink-rate=2mbit", &fast])?;
        launch(&mut hosts[2..], 1, &east)?;
        settle(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        deadline::until_true(
            "even its own frames take the fast gateway",
            30 * SECOND,
            || {
                Ok(relays(&hosts[1], &hosts[2])? == ["east1"]
                    && relays(&hosts[2], &hosts[1])? == ["east1"])
            },
        )?;
        hosts[0].kill()?;
        soon(&containers[1], &containers[2])
    })
}

#[test]
fn a_gateway_builds_no_queue_in_its_own_nic() -> Result<()> {
    the_fifo_stays_short(None, None)
}

#[test]
fn a_gateway_that_fills_a_queue_in_the_network_suggests_its_rate() -> Result<()> {
    scenario(|fabric| {
        let (hosts, wan) = two_sites(
            fabric,
            Sites {
                gateways: 1,
                ..sites(1)
            },
        )?;
        let containers = attach_each(fabric, &hosts)?;
        soon(&containers[0], &containers[1])?;
        wan.limit_rate_with_queue(1, 2, Duration::from_millis(150))?;
        deadline::pause(3 * SECOND); // The gateway needs the RTT of the idle link.
        let socket = containers[0]
            .netns()
            .run(|| bind_udp(Ipv4Addr::UNSPECIFIED, 0))?;
        let _sink = containers[1]
            .netns()
            .run(|| bind_udp(Ipv4Addr::UNSPECIFIED, 9))?;
        let to = containers[1].address();
        let _load = Background::start(|stop| {
            std::thread::spawn(move || {
                // 2.2 Mbit/s with all headers, by the clock, so that a late thread catches up.
                let start = deadline::now();
                for number in
                    (0..15_000).take_while(|_| !stop.load(std::sync::atomic::Ordering::Relaxed))
                {
                    deadline::pause(
                        (number * Duration::from_millis(4)).saturating_sub(start.elapsed()),
                    );
                    socket.send_to(&[0; 950], (to, 9))?;
                }
                Ok(())
            })
        });
        let problem = wait_problem(&hosts[0], Code::UplinkCongested)?;
        ensure!(problem.remedy.text.contains("--uplink-rate"), "{problem:?}");
        let rate: Rate = problem
            .message
            .rsplit(' ')
            .next()
            .unwrap_or_default()
            .parse()?;
        ensure!(
            problem.remedy.text.contains(&format!(" to {rate} ")),
            "{problem:?}"
        );
        let near_the_link = "1600kbit".parse::<Rate>()?..="2200kbit".parse()?;
        ensure_in_time!(
            near_the_link.contains(&rate),
            "it suggests {rate} for a link of 2mbit"
        );
        ensure!(
            in_status(&hosts[1])?
                .iter()
                .all(|one| one.code != Code::UplinkCongested),
            "the receiver suggests it"
        );
        Ok(())
    })
}

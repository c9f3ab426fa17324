//! A link that is slower than the routers.

use weft_tests::traffic::{Background, bind_udp};

use super::*;

#[test]
fn a_gateway_that_fills_a_queue_in_the_network_suggests_its_rate() -> Result<()> {
    scenario(|fabric| {
        let (hosts, wan) = two_sites(fabric, SECRET, Sites { gateways: 1, ..sites(1) })?;
        let containers = attach_each(fabric, &hosts)?;
        soon(&containers[0], &containers[1])?;
        wan.limit_rate_with_queue(1, 2, Duration::from_millis(150))?;
        deadline::pause(3 * SECOND); // The gateway needs the RTT of the idle link.
        let socket = containers[0].netns().run(|| bind_udp(Ipv4Addr::UNSPECIFIED, 0))?;
        let _sink = containers[1].netns().run(|| bind_udp(Ipv4Addr::UNSPECIFIED, 9))?;
        let to = containers[1].address();
        let _load = Background::start(|stop| {
            std::thread::spawn(move || {
                // 2.2 Mbit/s with all headers, by the clock, so that a late thread catches up.
                let start = deadline::now();
                for number in (0..15_000).take_while(|_| !stop.load(std::sync::atomic::Ordering::Relaxed)) {
                    deadline::pause((number * Duration::from_millis(4)).saturating_sub(start.elapsed()));
                    socket.send_to(&[0; 1000], (to, 9))?;
                }
                Ok(())
            })
        });
        let problem = wait_problem(&hosts[0], Code::UplinkCongested)?;
        ensure!(problem.remedy.text.contains("--uplink-rate"), "{problem:?}");
        ensure!(
            in_status(&hosts[1])?.iter().all(|one| one.code != Code::UplinkCongested),
            "the receiver suggests it"
        );
        Ok(())
    })
}

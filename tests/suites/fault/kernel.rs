//! Netlink calls that fail intermittently: E7 in `tests/faults.md`.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::flaky::Flaky;
use weft_tests::host::{attach_each, mesh, wait_all_on};
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Netns, deadline, kernel, scenario};

const BEAT: Duration = Duration::from_millis(20);
/// One netlink call in this many fails.
const ONE_IN: u32 = 100;
/// The time limit for restoring a deleted object: an unanswered netlink request is retried after
/// 5 s, and a failed one after another 2 s.
const BACK: Duration = Duration::from_secs(20);
/// How often something is deleted.
const ROUNDS: usize = 30;

/// The objects to delete, each with a check that it has been restored.
type Damage = (
    &'static str,
    fn(&Netns) -> Result<()>,
    fn(&Netns) -> Result<bool>,
);

fn damages() -> [Damage; 3] {
    [
        (
            "the router's own bridge port",
            |host| host.ip("link set dev weft-io down").map(drop),
            |host| Ok(host.ip("link show dev weft-io")?.contains("state UP")),
        ),
        (
            "the isolation of a port",
            |host| kernel::bridge(host, "link set dev weft-sl isolated off"),
            |host| Ok(host.ip("-d link show dev weft-sl")?.contains("isolated on")),
        ),
        (
            "the filter",
            |host| kernel::nft(host, "delete table inet weft_latch-weft\n").map(drop),
            |host| {
                Ok(kernel::nft(host, "list table inet weft_latch-weft\n")
                    .is_ok_and(|it| it.contains("10.99.0.2")))
            },
        ),
    ]
}

#[test]
fn a_router_whose_netlink_calls_fail_now_and_then_converges_and_what_others_delete_comes_back()
-> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let flaky = Flaky::compile(fabric)?;
        let seed = std::env::var("WEFT_SEED").map_or(Ok(7), |text| text.parse())?;
        kernel::pretend_old_kernel(&mut hosts[0])?;
        flaky.enable(&mut hosts[0], ONE_IN, seed);
        mesh(&mut hosts, &[])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_all_on(&hosts, "fastpath")?;
        wait_reaches(
            containers[0].netns(),
            containers[1].address(),
            Duration::from_secs(5),
        )?;
        // After a failed call, the switch to fastpath reaches the kernel only with the next retry.
        deadline::until_true("no frames go by sleeve", BACK, || {
            let by_sleeve =
                |entry: &String| entry.contains("dev weft-sl") && !entry.contains("permanent");
            Ok(!kernel::forwarding(hosts[0].netns())?.iter().any(by_sleeve))
        })?;
        let traffic = Pinger::start(containers[1].netns(), containers[0].address(), BEAT)?;
        let mut slowest = Duration::ZERO;
        for round in 0..ROUNDS {
            let (what, damage, is_back) = &damages()[round % 3];
            damage(hosts[0].netns())?;
            let took = deadline::until_true(&format!("{what} is back"), BACK, || {
                is_back(hosts[0].netns())
            })?;
            slowest = slowest.max(took);
        }
        // Containers come and go, too.
        for round in 0..5 {
            let mut container = fabric.container(&format!("d{round}"))?;
            hosts[0].attach(&mut container)?;
            wait_reaches(
                container.netns(),
                containers[1].address(),
                Duration::from_secs(5),
            )?;
            hosts[0].expect(&["detach", container.netns().name()])?;
        }
        let traffic = traffic.finish()?;
        let failures = Flaky::failures(&hosts[0]);
        println!("{failures} netlink calls failed; back after {slowest:.1?} at most; {traffic}");
        ensure!(
            failures > 10,
            "only {failures} calls failed: this test proves nothing"
        );
        ensure!(
            hosts[0].process()?.ended()?.is_none(),
            "the router has ended"
        );
        ensure!(
            traffic.lost() == 0 && traffic.doubled() == 0,
            "to its container: {traffic}"
        );
        Ok(())
    })
}

//! Tests that the source filter table is written, adopted and restored on a real kernel.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weft_fastpath::pipeline::PACKETS;
use weft_fastpath::{BridgeName, Fastpath, Filter, Monitor};
use weft_nftables::{Connection, Family, Table, TableChange, TableId};

use crate::firewall::{FilterState, plan_removal, read_filter, write_filter};
use crate::world::{Namespace, assert_in_time, fastpath};

const SOON: Duration = Duration::from_secs(20);
const QUIET: Duration = Duration::from_millis(300);

/// A filter for two peers.
pub(crate) fn filter() -> Filter {
    Filter {
        mesh_tcp: BTreeSet::from([6783]),
        mesh_udp: BTreeSet::from([6783, 6784]),
        sources: BTreeSet::from([ip("192.0.2.2"), ip("2001:db8::2")]),
        ..Filter::new(6784)
    }
}

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Runs a command in the namespace of the calling thread.
pub(crate) fn run(program: &str, arguments: &str) -> String {
    let output = Command::new(program)
        .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
        .args(arguments.split_whitespace())
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `nft` with these whitespace-separated arguments.
fn nft(arguments: &str) -> String {
    run("nft", arguments)
}

/// Converges as a router that has just started would.
pub(crate) fn converge(filter: Option<&Filter>) -> Vec<TableChange> {
    write_filter(&mut fastpath(), filter)
}

/// Runs in a new namespace, on a runtime.
fn alone(work: impl FnOnce() + Send) {
    Namespace::new().block_on(|| async { work() });
}

#[test]
fn what_was_written_is_found_as_it_was_wanted_and_a_restart_changes_nothing() {
    for destination in [None, Some(ip("192.0.2.1")), Some(ip("2001:db8::1"))] {
        alone(|| {
            let filter = Filter {
                destination,
                ..filter()
            };
            let mut fastpath = fastpath();
            assert_eq!(read_filter(&fastpath), FilterState::default());
            let changes = write_filter(&mut fastpath, Some(&filter));
            let [TableChange::Create { table, .. }] = &changes[..] else {
                panic!("{changes:?}");
            };
            assert_eq!(write_filter(&mut fastpath, Some(&filter)), []);
            assert_eq!(read_filter(&fastpath).table.as_ref(), Some(table));

            let before = nft("-a list ruleset");
            assert_eq!(
                converge(Some(&filter)),
                [],
                "another process finds it right"
            );
            assert_eq!(nft("-a list ruleset"), before);
            assert_eq!(write_filter(&mut fastpath, None).len(), 1);
            assert_eq!(nft("list ruleset"), "");
            assert_eq!(
                write_filter(&mut fastpath, None),
                [],
                "there is none any more"
            );
        });
    }
}

#[test]
fn elements_come_and_go_and_the_rules_stay() {
    alone(|| {
        let rules = || nft("-a -s list chain inet weft_latch-weft boundary/input");
        let mut fastpath = fastpath();
        let mut filter = filter();
        write_filter(&mut fastpath, Some(&filter));
        let before = rules();
        filter.sources = BTreeSet::from([ip("192.0.2.3"), ip("192.0.2.4"), ip("2001:db8::3")]);
        filter.mesh_tcp.insert(16783);
        let changes = write_filter(&mut fastpath, Some(&filter));
        assert_eq!(changes.len(), 5, "{changes:?}");
        assert_eq!(rules(), before);
        assert_eq!(converge(Some(&filter)), [], "as it was foreseen");

        filter.vxlan_port = Some(4789);
        let changes = write_filter(&mut fastpath, Some(&filter));
        assert!(
            matches!(changes.last(), Some(TableChange::Rewrite { .. })),
            "{changes:?}"
        );
        assert_eq!(converge(Some(&filter)), []);
    });
}

#[test]
fn external_changes_are_reverted_and_foreign_tables_are_left_alone() {
    alone(|| {
        let mut fastpath = fastpath();
        write_filter(&mut fastpath, Some(&filter()));
        let written = read_filter(&fastpath).table;
        let handle = |rule: &str| {
            let shown = nft("-a list table inet weft_latch-weft");
            let line = shown
                .lines()
                .find(|line| line.contains(rule))
                .expect("a rule");
            line.rsplit(' ').next().unwrap().to_owned()
        };
        for (command, expected) in [
            (
                "flush ruleset",
                "create the rules for packets: the table is missing",
            ),
            (
                "delete table inet weft_latch-weft",
                "create the rules for packets: the table is missing",
            ),
            (
                "flush table inet weft_latch-weft",
                "rules for packets: rewrite boundary/container, boundary/disguised, ",
            ),
            (
                "add element inet weft_latch-weft boundary/sources4 { 198.51.100.9 }",
                "rules for packets: remove from boundary/sources4: 198.51.100.9",
            ),
            (
                "delete element inet weft_latch-weft boundary/sources6 { 2001:db8::2 }",
                "rules for packets: add to boundary/sources6: 2001:db8::2",
            ),
            (
                "flush set inet weft_latch-weft boundary/mesh_tcp",
                "rules for packets: add to boundary/mesh_tcp: 6783",
            ),
            (
                "insert rule inet weft_latch-weft boundary/input accept",
                "rules for packets: rewrite boundary/input",
            ),
            (
                "add chain inet weft_latch-weft filter-input { policy drop ; }",
                "replace the rules for packets: chain filter-input differs",
            ),
            (
                "add chain inet weft_latch-weft mine",
                "rules for packets: remove 1 chains and 0 sets",
            ),
            (
                "add set inet weft_latch-weft mine { type mark ; }",
                "rules for packets: remove 0 chains and 1 sets",
            ),
            (
                "add table inet weft_latch-weft { flags dormant ; }",
                "replace the rules for packets: it is dormant",
            ),
        ] {
            nft("add table inet theirs");
            nft(
                "add chain inet theirs input { type filter hook input priority 0 ; policy drop ; }",
            );
            nft(command);
            let theirs = nft("list tables").contains("theirs");
            let lines: Vec<String> = write_filter(&mut fastpath, Some(&filter()))
                .iter()
                .map(ToString::to_string)
                .collect();
            assert!(
                matches!(&lines[..], [line] if line.starts_with(expected)),
                "{command}: {lines:?}"
            );
            assert_eq!(read_filter(&fastpath).table, written, "{command}");
            assert_eq!(nft("list tables").contains("theirs"), theirs, "{command}");
        }
        nft(&format!(
            "delete rule inet weft_latch-weft boundary/input handle {}",
            handle("not-from-peer")
        ));
        assert_eq!(write_filter(&mut fastpath, Some(&filter())).len(), 1);
        assert_eq!(converge(Some(&filter())), []);
    });
}

#[test]
fn two_bridges_of_one_host_have_two_filters() {
    alone(|| {
        let other: BridgeName = "other".parse().unwrap();
        converge(Some(&filter()));
        let mut second = Fastpath::new(other).unwrap();
        write_filter(&mut second, Some(&Filter::new(6794)));
        assert_eq!(converge(Some(&filter())), []);
        assert_eq!(write_filter(&mut second, None).len(), 1);
        assert_eq!(nft("list tables").trim(), "table inet weft_latch-weft");
    });
}

#[test]
fn a_failed_transaction_changes_nothing_and_names_the_failed_change() {
    alone(|| {
        converge(Some(&filter()));
        let before = nft("-a list ruleset");
        let element = |set: &str| TableChange::Add {
            what: "source filter",
            set: set.to_owned(),
            elements: [weft_nftables::Element::Address(ip("192.0.2.9"))].into(),
        };
        let mut table = Connection::open(PACKETS.id(&BridgeName::default()));
        let error = weft_fastpath::Error::from(
            table
                .apply(&[element("boundary/sources4"), element("nothing")])
                .unwrap_err(),
        );
        assert_eq!(error.errno(), Some(libc::ENOENT));
        assert!(
            error
                .to_string()
                .contains("rules for packets weft_latch-weft (elements of set nothing)"),
            "{error}"
        );
        assert_eq!(nft("-a list ruleset"), before);
    });
}

/// The filter of the tests with this many sources.
fn many(count: u32) -> Filter {
    let sources = (0..count)
        .map(|at| IpAddr::V4(Ipv4Addr::from(0x0a00_0001 + at)))
        .collect();
    Filter {
        sources,
        ..filter()
    }
}

/// Returns the median time of nine runs of `work`.
#[expect(
    clippy::disallowed_methods,
    reason = "how long it takes is what is tested"
)]
fn median_time(mut before: impl FnMut(), mut work: impl FnMut()) -> Duration {
    let mut times = [Duration::ZERO; 9];
    for time in &mut times {
        before();
        let clock = Instant::now();
        work();
        *time = clock.elapsed();
    }
    times.sort_unstable();
    times[times.len() / 2]
}

#[test]
fn a_thousand_sources_take_milliseconds() {
    alone(|| {
        let (all, one_more) = (many(1000), many(1001));
        let fastpath = std::cell::RefCell::new(fastpath());
        let desired_state =
            |filter: Option<&Filter>| write_filter(&mut fastpath.borrow_mut(), filter);
        let first = median_time(
            || drop(desired_state(None)),
            || assert_eq!(desired_state(Some(&all)).len(), 1),
        );
        let element = median_time(
            || drop(desired_state(Some(&all))),
            || assert_eq!(desired_state(Some(&one_more)).len(), 1),
        );
        let nothing = median_time(|| (), || assert_eq!(desired_state(Some(&one_more)), []));
        let adopted = median_time(|| (), || assert_eq!(converge(Some(&one_more)), []));
        println!(
            "1,000: {first:?}, one more: {element:?}, none: {nothing:?}, adopted: {adopted:?}"
        );
        for took in [first, element, nothing, adopted] {
            assert_in_time(took, Duration::from_millis(200));
        }
    });
}

#[test]
fn more_elements_than_one_message_holds_are_written_and_read() {
    alone(|| {
        for (count, changes) in [(5000, 1), (5000, 0), (10, 1), (5000, 1), (0, 1), (0, 0)] {
            assert_eq!(converge(Some(&many(count))).len(), changes, "{count}");
        }
    });
}

#[test]
fn the_monitor_reports_external_changes_and_nothing_else() {
    Namespace::new().block_on(|| async {
        converge(Some(&filter()));
        let mut monitor = Monitor::of_firewall().unwrap();
        assert!(
            timeout(QUIET, monitor.changed()).await.is_err(),
            "nothing happens"
        );
        nft("delete element inet weft_latch-weft boundary/sources4 { 192.0.2.2 }");
        timeout(SOON, monitor.changed())
            .await
            .expect("a notification")
            .unwrap();
        assert_eq!(converge(Some(&filter())).len(), 1);
        nft("flush ruleset");
        timeout(SOON, monitor.changed())
            .await
            .expect("a notification")
            .unwrap();
        assert_eq!(converge(Some(&filter())).len(), 1);
    });
}

#[test]
fn the_monitor_reports_a_flush_without_waiting_for_more_changes() {
    Namespace::new().block_on(|| async {
        converge(Some(&filter()));
        let mut monitor = Monitor::of_firewall().unwrap();
        nft("flush ruleset");
        // The notification is already queued, and a result that is ready beats the timeout, however
        // busy the machine is.
        timeout(Duration::from_millis(50), monitor.changed())
            .await
            .expect("no delay")
            .unwrap();
    });
}

#[test]
fn a_table_is_read_again_only_if_another_process_may_have_changed_it() {
    Namespace::new().run(|| {
        let mut ours = Connection::open(TableId {
            family: Family::Inet,
            name: "ours".to_owned(),
            what: "filter",
        });
        let mut is_unchanged_after = |commands: &[&str]| {
            ours.converge(|found| Table::plan(Some(&filter().table()), found, "filter", ""))
                .unwrap();
            for command in commands {
                nft(command);
            }
            ours.is_unchanged().unwrap()
        };
        let noise = "add table ip noise ; add chain ip noise c ; add rule ip noise c accept";
        assert!(is_unchanged_after(&[noise, "delete table ip noise"]));
        for change in [
            "delete element inet ours sources4 { 192.0.2.2 }",
            "flush set inet ours sources4",
            "add chain inet ours more",
            "add table inet ours { flags dormant ; }",
            "flush table inet ours",
            "flush ruleset",
        ] {
            assert!(!is_unchanged_after(&[noise, change, noise]), "{change}");
        }
        // The notifications of these elements overrun the socket.
        let ports = Vec::from_iter((1..=4000).map(|port| port.to_string())).join(", ");
        let fill = format!("add element ip noise s {{ {ports} }}");
        nft("add set ip noise s { type inet_service ; }");
        assert!(!is_unchanged_after(
            &[&fill, "flush set ip noise s"].repeat(12)
        ));
        assert!(is_unchanged_after(&[noise]));
    });
}

#[test]
fn while_others_change_their_tables_ours_is_read_whole() {
    Namespace::new().block_on(|| async {
        let filter = many(3000);
        converge(Some(&filter));
        std::thread::scope(|scope| {
            let noise = scope.spawn(|| {
                for _ in 0..40 {
                    nft("add table ip noise");
                    nft("delete table ip noise");
                }
            });
            let mut looks = 0;
            while !noise.is_finished() || looks == 0 {
                assert_eq!(converge(Some(&filter)), []);
                looks += 1;
            }
        });
    });
}

#[test]
fn tearing_down_removes_the_filter_last_and_says_so() {
    Namespace::new().block_on(|| async {
        fastpath()
            .converge(&crate::world::desired_state())
            .await
            .unwrap();
        converge(Some(&filter()));
        assert_eq!(plan_removal(&fastpath()), ["delete the rules for packets"]);
        let done = fastpath().teardown().await;
        assert_eq!(done.errors, []);
        assert_eq!(
            done.removed.last().map(String::as_str),
            Some("nftables table inet weft_latch-weft")
        );
        assert!(plan_removal(&fastpath()).is_empty());
        assert_eq!(
            fastpath().teardown().await,
            weft_fastpath::Teardown::default()
        );
    });
}

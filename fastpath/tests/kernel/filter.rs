//! Tests that the source filter table is written, adopted and restored on a real kernel.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weft_fastpath::firewall::boundary::plan_table;
use weft_fastpath::{BridgeName, Fastpath, Filter, Monitor};
use weft_nftables::{Connection, Family, TableChange, TableId};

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

const TABLE: &str = r#"table inet weft-weft {
	comment "the source filter of weft"
	set dropped-4 {
		type ipv4_addr . mark
		size 1024
		flags dynamic,timeout
		timeout 30s
	}

	set dropped-6 {
		type ipv6_addr . mark
		size 1024
		flags dynamic,timeout
		timeout 30s
	}

	set mesh_tcp {
		type inet_service
		elements = { 6783 }
	}

	set mesh_udp {
		type inet_service
		elements = { 6783, 6784 }
	}

	set sources4 {
		type ipv4_addr
		elements = { 192.0.2.2 }
	}

	set sources6 {
		type ipv6_addr
		elements = { 2001:db8::2 }
	}

	chain container {
		tcp dport @mesh_tcp counter packets 0 bytes 0 meta mark set 0x7a378afc goto drop-by-saddr comment "mesh-port"
		udp dport @mesh_udp counter packets 0 bytes 0 meta mark set 0x7a378afc goto drop-by-saddr comment "mesh-port"
	}

	chain disguised {
		iifgroup != 2003134068 ip saddr @sources4 accept comment "from a peer"
		ip ttl & 224 != 0 ip ttl set 31 comment "not VXLAN of this host"
		iifgroup != 2003134068 ip6 saddr @sources6 accept comment "from a peer"
		ip6 hoplimit & 224 != 0 ip6 hoplimit set 31 comment "not VXLAN of this host"
	}

	chain drop-by-daddr {
		update @dropped-4 { ip daddr . meta mark counter } comment "count by container"
		update @dropped-6 { ip6 daddr . meta mark counter } comment "count by container"
		counter packets 0 bytes 0 drop comment "total"
	}

	chain drop-by-saddr {
		update @dropped-4 { ip saddr . meta mark counter } comment "count by container"
		update @dropped-6 { ip6 saddr . meta mark counter } comment "count by container"
		counter packets 0 bytes 0 drop comment "total"
	}

	chain exit {
		iifname != "weft" return comment "of another cluster"
		counter packets 0 bytes 0 drop comment "not-an-exit"
	}

	chain inbound {
		counter packets 0 bytes 0 meta mark set 0x8bcd3d72 goto drop-by-daddr comment "inbound-not-routed"
	}

	chain forward {
		type filter hook forward priority raw; policy accept;
		oifgroup 2003134068 iifname "weft" accept comment "between containers"
		oifname "weft" goto inbound comment "into the bridge"
		oifgroup 2003134068 accept comment "to another Weft bridge"
		iifgroup 2003134068 tcp flags & syn == syn tcp option maxseg size set rt mtu comment "clamp the MSS"
		udp dport 6784 udp sport & 65024 == 512 ip saddr != @sources4 counter packets 0 bytes 0 drop comment "forwarded-vxlan"
		udp dport 6784 udp sport & 65024 == 512 ip6 saddr != @sources6 counter packets 0 bytes 0 drop comment "forwarded-vxlan"
		iifgroup 2003134068 tcp dport @mesh_tcp counter packets 0 bytes 0 meta mark set 0xe56586a5 goto drop-by-saddr comment "remote-mesh-port"
		iifgroup 2003134068 udp dport @mesh_udp counter packets 0 bytes 0 meta mark set 0xe56586a5 goto drop-by-saddr comment "remote-mesh-port"
		meta mark 0x73000000 jump exit comment "from another host"
		@th,64,32 0x8000000 goto disguised comment "like VXLAN"
		ip6 nexthdr ip goto disguised comment "extension header"
		ip6 nexthdr ipv6-route goto disguised comment "extension header"
		ip6 nexthdr ipv6-opts goto disguised comment "extension header"
	}

	chain input {
		type filter hook input priority raw; policy accept;
		th sport & 65024 == 512 iifgroup != 2003134068 ip daddr 192.0.2.1 ip ttl & 224 != 0 ip saddr @sources4 accept comment "from a peer"
		iifgroup 2003134068 goto container comment "from a container"
		th dport 6784 meta l4proto udp counter packets 0 bytes 0 drop comment "not-from-peer"
	}

	chain prerouting {
		type filter hook prerouting priority raw; policy accept;
		@nh,128,8 0x7f ip daddr 127.0.0.0/8 iifgroup 2003134068 counter packets 0 bytes 0 meta mark set 0x22f1e969 goto drop-by-saddr comment "loopback-address"
		@nh,96,8 0x7f ip saddr 127.0.0.0/8 iifgroup 2003134068 counter packets 0 bytes 0 meta mark set 0x22f1e969 goto drop-by-saddr comment "loopback-address"
	}
}
"#;

#[test]
fn nft_lists_the_table_as_documented() {
    alone(|| {
        let mut filter = filter();
        filter.destination = Some(ip("192.0.2.1"));
        converge(Some(&filter));
        // The kernel lists set elements in no particular order.
        let sorted = |text: &str| {
            let mut words: Vec<String> = text
                .split_whitespace()
                .map(|word| word.trim_matches(',').to_owned())
                .collect();
            words.sort();
            words
        };
        let shown = nft("list table inet weft-weft");
        assert_eq!(sorted(&shown), sorted(TABLE), "{shown}");
    });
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
            let create = plan_table(Some(&filter), None);
            assert_eq!(write_filter(&mut fastpath, Some(&filter)), create);
            assert_eq!(write_filter(&mut fastpath, Some(&filter)), []);
            assert_eq!(read_filter(&fastpath).table, Some(filter.table()));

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
        let rules = || nft("-a -s list chain inet weft-weft input");
        let mut fastpath = fastpath();
        let mut filter = filter();
        write_filter(&mut fastpath, Some(&filter));
        let before = rules();
        filter.sources = BTreeSet::from([ip("192.0.2.3"), ip("192.0.2.4"), ip("2001:db8::3")]);
        filter.mesh_tcp.insert(16783);
        let changes = write_filter(&mut fastpath, Some(&filter));
        assert_eq!(changes.len(), 5, "{changes:?}");
        assert_eq!(rules(), before);
        assert_eq!(
            read_filter(&fastpath).table,
            Some(filter.table()),
            "as it was foreseen"
        );

        filter.vxlan_port = Some(4789);
        let changes = write_filter(&mut fastpath, Some(&filter));
        assert!(
            matches!(changes[..], [TableChange::Replace { .. }]),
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
        let handle = |rule: &str| {
            let shown = nft("-a list table inet weft-weft");
            let line = shown
                .lines()
                .find(|line| line.contains(rule))
                .expect("a rule");
            line.rsplit(' ').next().unwrap().to_owned()
        };
        for (command, expected) in [
            (
                "flush ruleset",
                "create the source filter: VXLAN on port 6784 from 2 peers",
            ),
            (
                "delete table inet weft-weft",
                "create the source filter: VXLAN on port 6784 from 2 peers",
            ),
            (
                "flush table inet weft-weft",
                "replace the source filter: chain container differs",
            ),
            (
                "add element inet weft-weft sources4 { 198.51.100.9 }",
                "source filter: remove from sources4: 198.51.100.9",
            ),
            (
                "delete element inet weft-weft sources6 { 2001:db8::2 }",
                "source filter: add to sources6: 2001:db8::2",
            ),
            (
                "flush set inet weft-weft mesh_tcp",
                "source filter: add to mesh_tcp: 6783",
            ),
            (
                "insert rule inet weft-weft input accept",
                "replace the source filter: chain input differs",
            ),
            (
                "add chain inet weft-weft input { policy drop ; }",
                "replace the source filter: chain input differs",
            ),
            (
                "add chain inet weft-weft mine",
                "replace the source filter: chain mine is unexpected",
            ),
            (
                "add set inet weft-weft mine { type mark ; }",
                "replace the source filter: set mine is unexpected",
            ),
            (
                "add table inet weft-weft { flags dormant ; }",
                "replace the source filter: it is dormant",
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
            assert_eq!(lines, [expected], "{command}");
            assert_eq!(
                read_filter(&fastpath).table,
                Some(filter().table()),
                "{command}"
            );
            assert_eq!(nft("list tables").contains("theirs"), theirs, "{command}");
        }
        nft(&format!(
            "delete rule inet weft-weft input handle {}",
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
        assert_eq!(nft("list tables").trim(), "table inet weft-weft");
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
        let mut table = Connection::open(weft_fastpath::firewall::boundary::table_id(
            &BridgeName::default(),
        ));
        let error = weft_fastpath::Error::from(
            table
                .apply(&[element("sources4"), element("nothing")])
                .unwrap_err(),
        );
        assert_eq!(error.errno(), Some(libc::ENOENT));
        assert!(
            error
                .to_string()
                .contains("source filter weft-weft (elements of set nothing)"),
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
        nft("delete element inet weft-weft sources4 { 192.0.2.2 }");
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
            ours.converge(|found| plan_table(Some(&filter()), found))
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
        assert_eq!(plan_removal(&fastpath()), ["delete the source filter"]);
        let done = fastpath().teardown().await;
        assert_eq!(done.errors, []);
        assert_eq!(
            done.removed.last().map(String::as_str),
            Some("nftables table inet weft-weft")
        );
        assert!(plan_removal(&fastpath()).is_empty());
        assert_eq!(
            fastpath().teardown().await,
            weft_fastpath::Teardown::default()
        );
    });
}

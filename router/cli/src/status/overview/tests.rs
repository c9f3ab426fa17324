//! Output that needs several hosts is covered by the golden files in `tests/transcripts`.

use weft_api::{Code, Command, PeerProblem, Problem, Remedy, Severity};

use super::*;
use crate::status::text::tests::status;

#[test]
fn numbers_are_short() {
    let shown = [
        0,
        999,
        1_000,
        1_234,
        12_345,
        999_999,
        1_000_000,
        5_600_000_000,
        u64::MAX,
    ]
    .map(bytes);
    assert_eq!(
        shown,
        [
            "0 B", "999 B", "1.0 kB", "1.2 kB", "12 kB", "999 kB", "1.0 MB", "5.6 GB", "18446 PB"
        ]
    );
    let shown = [0, 59, 60, 3_599, 3_600, 100_000, 200_000].map(duration);
    assert_eq!(
        shown,
        ["0 s", "59 s", "1 min", "59 min", "1 h", "27 h", "2 days"]
    );
}

#[test]
fn the_headline_is_coloured() {
    let mut status = status();
    assert!(
        headline(&status).starts_with("\x1b[1m\x1b[32mhost1 is healthy\x1b[0m"),
        "{:?}",
        headline(&status)
    );
    status.problems = vec![Problem::error(Code::VipInUse, "bridge", "gone", "wait")];
    assert!(
        headline(&status).contains("\x1b[31mhost1 has 1 problem"),
        "{:?}",
        headline(&status)
    );
}

fn healthy_cluster(hosts: usize) -> Status {
    let peer = |number| Peer {
        nickname: format!("host{number}"),
        datapath: Some(Datapath::Fastpath),
        ..status().peers.remove(0)
    };
    Status {
        peers: (2..=hosts).map(peer).collect(),
        ..status()
    }
}

fn report(peer: &mut Peer, code: &str, severity: Severity) {
    peer.problems.push(PeerProblem {
        code: code.to_owned(),
        severity,
    });
}

#[test]
fn three_hundred_hosts_fit_one_screen_with_errors_first() {
    let mut status = healthy_cluster(300);
    for (index, peer) in status.peers.iter_mut().enumerate().skip(40) {
        report(peer, &format!("code-{}", index % 20), Severity::Warning);
    }
    report(
        &mut status.peers[250],
        "docker-plugin-down",
        Severity::Error,
    );
    for peer in &mut status.peers[..40] {
        peer.reachable = false;
        let remedy = Remedy {
            text: "remove them".to_owned(),
            commands: vec![Command::local(["weft"]); 40],
        };
        status.problems.push(Problem::error(
            Code::PeerUnreachable,
            &peer.nickname,
            "no answer",
            remedy,
        ));
    }
    let text = overview(&status);
    assert!(text.lines().count() <= 24, "{text}");
    let parts = [
        "1 peer has problems",
        "[peer-unreachable]",
        "docker-plugin-down on host252",
        "code-0",
        "259 on fastpath",
    ];
    assert!(
        parts.map(|part| text.find(part).expect(part)).is_sorted(),
        "{text}"
    );
}

#[test]
fn a_rollout_waits_for_errors_and_for_hosts_of_unknown_health_but_not_for_warnings() {
    let mut status = healthy_cluster(3);
    report(&mut status.peers[0], "sysctl", Severity::Warning);
    assert_eq!(health::obstacle(&status), None);
    status.starting.push("host1".to_owned());
    assert_eq!(
        health::obstacle(&status).unwrap(),
        "host1 is still starting"
    );
    status.peers[1].reachable = false;
    assert_eq!(health::obstacle(&status).unwrap(), "host3 is unreachable");
    report(&mut status.peers[0], "later-code", Severity::Error);
    assert_eq!(health::obstacle(&status).unwrap(), "host2 has later-code");
}

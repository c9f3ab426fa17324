//! Which results count as failures, and the messages for them.

use super::*;
use crate::report::Verdict;

fn failed(why: ActionError, after: u32) -> ActionResult {
    ActionResult::Failed { why, after }
}

fn answer(pod: &str, source: &str) -> ActionResult {
    ActionResult::Answers(vec![Answer {
        pod: pod.into(),
        source: source.parse().unwrap(),
    }])
}

/// The failure message for a result; `None` if it is as expected.
fn failure_message(expect: Expect, found: ActionResult) -> Option<String> {
    match evaluate(&expect, &found) {
        Evaluation::Pass => None,
        Evaluation::Fail(text) => Some(text),
        Evaluation::Inconclusive(why) => panic!("unknown: {why}"),
    }
}

#[test]
fn the_right_pod_must_answer_and_see_the_right_source() {
    let source = || Expect::SourceIn(vec!["10.32.0.5".parse().unwrap()]);
    assert_eq!(
        failure_message(Expect::Answer(Some("a".into())), answer("a", "10.32.0.5")),
        None
    );
    assert_eq!(failure_message(source(), answer("a", "10.32.0.5")), None);
    assert_eq!(
        failure_message(Expect::Answer(Some("b".into())), answer("a", "10.32.0.5")).unwrap(),
        "answered by the wrong pod: a"
    );
    assert_eq!(
        failure_message(source(), answer("a", "172.31.7.11")).unwrap(),
        "a saw the source address 172.31.7.11, instead of 10.32.0.5"
    );
    assert_eq!(
        failure_message(source(), failed(ActionError::Timeout, 4012)).unwrap(),
        "no answer after 4.0 s"
    );
}

#[test]
fn a_rejection_must_be_immediate_and_a_timeout_is_not_one() {
    assert_eq!(
        failure_message(Expect::Refused, failed(ActionError::Refused, 3)),
        None
    );
    for wrong in [
        failed(ActionError::Refused, 2000),
        failed(ActionError::Timeout, 4000),
        answer("a", "10.32.0.5"),
    ] {
        assert!(failure_message(Expect::Refused, wrong).is_some());
    }
    assert_eq!(
        failure_message(Expect::NoAnswer, failed(ActionError::Timeout, 4000)),
        None
    );
    assert!(failure_message(Expect::NoAnswer, answer("a", "10.32.0.5")).is_some());
    assert!(
        failure_message(
            Expect::NoAnswer,
            failed(ActionError::Other("kubectl exec: gone".into()), 0)
        )
        .is_some()
    );
}

#[test]
fn lost_packets_are_named_by_their_size() {
    let found = |arrived| ActionResult::PathMtu {
        mtu: 1450,
        arrived,
        refused_beyond: true,
    };
    assert_eq!(failure_message(Expect::FullSize, found(1450)), None);
    assert_eq!(
        failure_message(Expect::FullSize, found(1396)).unwrap(),
        "packets of 1450 bytes are lost; the largest that arrived had 1396"
    );
}

#[test]
fn a_capture_counts_only_if_it_has_the_control_marker() {
    let check = Check {
        name: "encryption-wire",
        description: "",
        advice: "",
        skip_reason: "",
        attempts: [Expect::Anything, Expect::Encrypted]
            .map(|expect| Attempt {
                from: "host".into(),
                tried: "node1".into(),
                action: Action::Ping {
                    to: "10.32.0.5".parse().unwrap(),
                },
                expect,
            })
            .into(),
    };
    let verdict = |secret, control| {
        check
            .evaluate(&[
                ActionResult::Done,
                ActionResult::Captured {
                    packets: 9,
                    secret,
                    control,
                },
            ])
            .verdict
    };
    assert_eq!(verdict(0, 5), Verdict::Passed);
    assert_eq!(verdict(0, 0), Verdict::Skipped);
    assert_eq!(verdict(1, 5), Verdict::Failed);
    assert_eq!(
        check
            .evaluate(&[ActionResult::Done, failed(ActionError::NotPermitted, 0)])
            .verdict,
        Verdict::Skipped
    );
}

//! Runs the querier in virtual time, with one container.

use super::*;

const PORT: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 1]);
const GROUP: IpAddr = IpAddr::V4(Ipv4Addr::new(239, 1, 1, 1));
const SECOND: Duration = Duration::from_secs(1);

struct Host {
    querier: Querier,
    now: Instant,
    /// What the container answers to a query.
    answer: Vec<(IpAddr, Interest)>,
}

impl Host {
    fn starting() -> Self {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let now = Instant::now();
        let mut querier = Querier::new(now);
        querier.set_ports(&[PORT].into(), now);
        Self {
            querier,
            now,
            answer: Vec::new(),
        }
    }

    fn settled() -> Self {
        let mut host = Self::starting();
        assert_eq!(host.run(100 * SECOND), Some([].into()));
        host
    }

    fn report(&mut self, groups: &[IpAddr], interest: Interest) {
        let groups = groups.iter().map(|group| (*group, interest)).collect();
        self.querier.handle_report(
            &Report {
                sender: PORT,
                groups,
            },
            self.now,
        );
    }

    fn run(&mut self, time: Duration) -> Option<BTreeSet<IpAddr>> {
        self.now += time;
        while let Some(due) = self.querier.poll_timeout().filter(|due| *due <= self.now) {
            for sender in self.querier.handle_timeout(due) {
                self.querier.handle_report(
                    &Report {
                        sender,
                        groups: self.answer.clone(),
                    },
                    due,
                );
            }
        }
        self.querier.wanted()
    }
}

#[test]
fn a_new_router_wants_everything_until_its_queries_are_answered() {
    let mut host = Host::starting();
    host.answer = vec![
        (GROUP, Interest::Confirmed),
        ("ff02::fb".parse().unwrap(), Interest::Confirmed),
    ];
    assert_eq!(host.run(SECOND), None);
    assert_eq!(host.run(SECOND), Some([GROUP].into()));
}

#[test]
fn a_member_of_any_version_stays_while_it_answers_and_expires_when_it_is_silent() {
    for interest in [Interest::Joined, Interest::Confirmed] {
        let mut host = Host::settled();
        host.report(&[GROUP], Interest::Joined);
        host.answer = vec![(GROUP, interest)];
        assert!((0..1000).all(|_| host.run(SECOND) == Some([GROUP].into())));
        host.answer.clear();
        assert_eq!(host.run(MEMBERSHIP_TIMEOUT), Some([].into()));
    }
}

#[test]
fn a_member_whose_firewall_drops_queries_stays_until_it_leaves() {
    let mut host = Host::settled();
    host.report(&[GROUP], Interest::Joined);
    host.run(9 * SECOND);
    host.report(&[GROUP], Interest::Joined);
    assert_eq!(host.run(1000 * SECOND), Some([GROUP].into()));
    host.report(&[GROUP], Interest::Left);
    assert_eq!(host.run(ANSWER_TIMEOUT), Some([].into()));
}

#[test]
fn leaving_one_of_two_sources_does_not_interrupt_the_group() {
    let mut host = Host::settled();
    host.answer = vec![(GROUP, Interest::Confirmed)];
    host.run(200 * SECOND);
    host.report(&[GROUP], Interest::Left);
    assert!((0..100).all(|_| host.run(COLLECT) == Some([GROUP].into())));
}

#[test]
fn only_the_current_ports_are_members() {
    let mut host = Host::settled();
    host.report(&[GROUP], Interest::Joined);
    host.querier.set_ports(&[].into(), host.now);
    host.report(&[GROUP], Interest::Joined);
    assert_eq!(host.run(SECOND), Some([].into()));
}

#[test]
fn too_many_groups_mean_everything_until_the_container_leaves_them() {
    let mut host = Host::settled();
    let groups: Vec<IpAddr> = (0..5000)
        .map(|number| Ipv4Addr::from_bits(0xef00_0000 + number).into())
        .collect();
    host.report(&groups, Interest::Joined);
    assert_eq!(host.run(SECOND), None);
    assert_eq!(host.querier.ports[&PORT].groups.len(), GROUP_LIMIT + 1);
    // The group that remains is one that did not fit.
    host.answer = vec![(groups[4999], Interest::Confirmed)];
    host.report(&groups[..4999], Interest::Left);
    assert!((0..200).all(|_| {
        host.run(SECOND)
            .is_none_or(|wanted| wanted.contains(&groups[4999]))
    }));
    assert_eq!(host.run(SECOND), Some([groups[4999]].into()));
}

#[test]
fn a_multicast_router_wants_everything() {
    let mut host = Host::settled();
    host.report(&["224.0.0.22".parse().unwrap()], Interest::Joined);
    assert_eq!(host.run(SECOND), None);
}

#[test]
fn after_a_lost_report_the_host_wants_everything_until_the_next_answer() {
    let mut host = Host::settled();
    host.answer = vec![(GROUP, Interest::Confirmed)];
    host.querier.handle_loss(host.now);
    assert_eq!(host.run(QUERY_INTERVAL), None);
    assert_eq!(host.run(ANSWER_TIMEOUT), Some([GROUP].into()));
}

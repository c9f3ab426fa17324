//! The five laws, and the check that compares a real network with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail};
use weft_api::{Request, Response};
use weft_tests::{Fabric, deadline};

use crate::flows::{self, Address, Choices, Flow, Kind, Party};
use crate::lab::Lab;
use crate::model::{self, Expectation, Verdict};
use crate::network::Network;
use crate::plaintext::Exemptions;
use crate::probe::{Attempt, Probe};
use crate::scenario::{Datapath, Disruption, Id, Step};

/// How long a round listens for what should not arrive. What comes later in the same check still
/// counts.
const WINDOW: Duration = Duration::from_millis(100);
/// How many denials of one client a check looks up. The kernel records ten a second.
const DENIALS_PER_CLIENT: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Symptom {
    Escaped,
    Unencrypted,
    Opened,
    Broken,
    WrongVerdict,
    HiddenDrop,
    Unloadable,
}

impl fmt::Display for Symptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WrongVerdict => "law 1: `weft policy test` is wrong",
            Self::HiddenDrop => "law 1: `weft policy drops` lacks a denial",
            Self::Escaped => "law 2: a closed container is heard",
            Self::Unencrypted => "law 3: a payload is unencrypted",
            Self::Broken => "law 4: a flow does not work",
            Self::Opened => "law 4: a forbidden flow arrives",
            Self::Unloadable => "law 5: nft does not load what it has listed",
        })
    }
}

/// The details of each violation.
pub(crate) type Violations = BTreeMap<(Symptom, Option<Flow>), String>;

pub(crate) struct Laws {
    pub(crate) violations: Violations,
    pub(crate) exemptions: Exemptions,
    /// How long a flow may take to work, or a denial to be listed.
    limit: Duration,
    probe: Probe,
    expected: BTreeMap<Flow, Expectation>,
    /// The first attempt that `expected` applies to.
    first: usize,
    /// The first sighting that is not judged yet.
    first_sighting: usize,
    /// The network of the last round, of which every host had heard, and the step of that round.
    last_round: Option<(Network, Step)>,
    /// What worked at the last check, if the steps since then have only added to the network.
    kept: BTreeSet<(Flow, Party)>,
}

impl Laws {
    pub(crate) fn new(fabric: &Fabric, limit: Duration) -> Result<Self> {
        let probe = Probe::new(fabric)?;
        Ok(Self {
            violations: Violations::new(),
            limit,
            probe,
            expected: BTreeMap::new(),
            first: 0,
            first_sighting: 0,
            last_round: None,
            exemptions: Exemptions::new(),
            kept: BTreeSet::new(),
        })
    }

    /// Takes a step, and records the violations that show during it.
    pub(crate) fn take(&mut self, lab: &mut Lab<'_>, step: &Step) -> Result<()> {
        // Without masquerade, machines need a return route, also for the announcer's own
        // containers.
        let is_plain_route =
            matches!(step, Step::Announce(announcement) if announcement.masquerade);
        if !is_plain_route && !matches!(step, Step::Check | Step::Join(_) | Step::Publish(_)) {
            self.kept.clear();
        }
        lab.take(step, &mut |lab| {
            self.find_unencrypted_between_rounds(lab);
            self.begin(lab);
            self.send(lab, |_, _| true, WINDOW)?;
            self.find_unencrypted(&lab.network, step);
            self.find_forbidden(|flow, server| holds_during(step, &lab.network, flow, server));
            Ok(())
        })?;
        if *step == Step::HalfClose {
            for flow in self.probe.half_close(self.limit) {
                let details = "loses its late answer".to_owned();
                self.violations
                    .insert((Symptom::Broken, Some(flow)), details);
            }
        }
        if *step == Step::Check {
            self.check(lab)
        } else {
            Ok(())
        }
    }

    fn check(&mut self, lab: &Lab<'_>) -> Result<()> {
        self.find_unencrypted_between_rounds(lab);
        self.begin(lab);
        for exemption in self
            .expected
            .values()
            .filter_map(|expectation| expectation.exemption)
        {
            *self.exemptions.entry(exemption).or_default() += 1;
        }
        self.probe.round(lab, &[], WINDOW)?;
        self.probe.close()?;
        // The flows that work go first. They resolve the neighbours, and show that the last step is
        // in force.
        self.wait_until_flows_work(lab)?;
        self.send(
            lab,
            |_, expectation| !expectation.has(Verdict::Works),
            WINDOW,
        )?;
        self.compare_verdicts(lab)?;
        self.load_ruleset(lab);
        self.wait_for_denials(lab)?;
        self.probe.round(lab, &[], WINDOW)?;
        self.find_forbidden(|_, _| true);
        self.find_unencrypted(&lab.network, &Step::Check);
        self.kept = self.working(lab)?;
        self.kept.retain(|(flow, _)| {
            !matches!(flow.to, Address::Vip(..)) && !matches!(flow.kind, Kind::Raw(_))
        });
        Ok(())
    }

    fn begin(&mut self, lab: &Lab<'_>) {
        let flows = flows::all(&lab.network).into_iter();
        self.expected = flows
            .map(|flow| (flow, model::expect(&lab.network, flow)))
            .collect();
        self.first = self.probe.attempts.len();
        self.probe.resume();
    }

    fn attempts(&self) -> &[Attempt] {
        &self.probe.attempts[self.first..]
    }

    /// Tries the chosen flows. One to a VIP is repeated, so that each backend has its turn.
    fn send(
        &mut self,
        lab: &Lab<'_>,
        is_chosen: impl Fn(&Flow, &Expectation) -> bool,
        window: Duration,
    ) -> Result<()> {
        let mut flows = Vec::new();
        for (flow, _) in self
            .expected
            .iter()
            .filter(|(flow, expectation)| is_chosen(flow, expectation))
        {
            flows.push(*flow);
            if let Address::Vip(id, _) = flow.to {
                flows.extend(
                    lab.network
                        .replicas(lab.network.vip(id).service)
                        .skip(1)
                        .map(|_| *flow),
                );
            }
        }
        self.probe.round(lab, &flows, window)
    }

    /// Returns the flows that have arrived with the right source and were answered, each with its
    /// server.
    fn working(&self, lab: &Lab<'_>) -> Result<BTreeSet<(Flow, Party)>> {
        let mut working = BTreeSet::new();
        for Attempt {
            flow,
            arrivals,
            is_answered,
            ..
        } in self.attempts()
        {
            if *is_answered || matches!(flow.kind, Kind::Raw(_)) {
                let source = self.expected[flow]
                    .source
                    .map(|source| lab.resolve(source, flow.version))
                    .transpose()?;
                let right = arrivals
                    .iter()
                    .filter(|(_, seen)| source.is_none_or(|source| source == *seen));
                working.extend(right.map(|(server, _)| (*flow, *server)));
            }
        }
        Ok(working)
    }

    fn wait_until_flows_work(&mut self, lab: &Lab<'_>) -> Result<()> {
        let mut missing = self.kept.clone();
        missing.retain(|(flow, server)| !self.expected[flow].forbids(*server));
        missing.retain(|(flow, _)| self.expected[flow].exemption.is_none());
        for (flow, expectation) in &self.expected {
            let promised = expectation
                .servers
                .iter()
                .filter(|(_, verdict)| **verdict == Verdict::Works);
            missing.extend(promised.map(|(server, _)| (*flow, *server)));
        }
        for window in windows(self.limit) {
            let flows: BTreeSet<Flow> = missing.iter().map(|(flow, _)| *flow).collect();
            self.send(lab, |flow, _| flows.contains(flow), window)?;
            missing = &missing - &self.working(lab)?;
            if missing.is_empty() {
                break;
            }
        }
        for (flow, server) in missing {
            let last = self
                .attempts()
                .iter()
                .rfind(|attempt| attempt.flow == flow)
                .expect("it was sent");
            let answer = if last.is_answered {
                "answered"
            } else {
                "unanswered"
            };
            let details = format!(
                "is for {server:?}, and arrived at {:?}, {answer}",
                last.arrivals
            );
            self.violations
                .insert((Symptom::Broken, Some(flow)), details);
        }
        Ok(())
    }

    fn find_forbidden(&mut self, is_promised: impl Fn(Flow, Party) -> bool) {
        for Attempt { flow, arrivals, .. } in &self.probe.attempts[self.first..] {
            let expectation = &self.expected[flow];
            let is_forbidden = |server| {
                server != flow.client && expectation.forbids(server) && is_promised(*flow, server)
            };
            if let Some((server, source)) =
                arrivals.iter().find(|(server, _)| is_forbidden(*server))
            {
                let symptom = if expectation.is_closed {
                    Symptom::Escaped
                } else {
                    Symptom::Opened
                };
                self.violations.insert(
                    (symptom, Some(*flow)),
                    format!("arrived at {server:?} from {source}"),
                );
            }
        }
    }

    /// Judges by the earlier network, because a new route applies only once the hosts have heard
    /// of it.
    fn find_unencrypted_between_rounds(&mut self, lab: &Lab<'_>) {
        self.probe.read_tap(lab);
        if let Some((network, step)) = self.last_round.take() {
            self.find_unencrypted(&network, &step);
        }
    }

    fn find_unencrypted(&mut self, network: &Network, step: &Step) {
        self.last_round = Some((network.clone(), step.clone()));
        let all = &self.probe.sightings;
        for leak in all[self.first_sighting..]
            .iter()
            .filter(|sighting| sighting.is_leak(network))
        {
            if let Some(exemption) = leak.exemption(all, network, step) {
                *self.exemptions.entry(exemption).or_default() += 1;
            } else {
                let flow = self.probe.attempts[leak.attempt].flow;
                self.violations
                    .insert((Symptom::Unencrypted, Some(flow)), format!("{leak:?}"));
            }
        }
        self.first_sighting = all.len();
    }

    /// Asks `weft policy test`, on any host, about each connection whose fate only the policies
    /// decide.
    fn compare_verdicts(&mut self, lab: &Lab<'_>) -> Result<()> {
        if lab.network.policies.is_empty() {
            return Ok(());
        }
        let hosts: Vec<Id> = lab.nodes.keys().copied().collect();
        let sources = self
            .attempts()
            .iter()
            .filter_map(|attempt| Some((attempt.flow, attempt.source?)));
        for (flow, source) in BTreeMap::from_iter(sources) {
            let expectation = &self.expected[&flow];
            let is_container = |party: &Party| matches!(party, Party::Container(_));
            let has_container = expectation
                .servers
                .keys()
                .chain([&flow.client])
                .any(is_container);
            let is_uncertain =
                expectation.has(Verdict::Unspecified) || expectation.has(Verdict::Forbidden);
            if !has_container || expectation.servers.is_empty() || is_uncertain {
                continue;
            }
            let to = lab.resolve(flow.to, flow.version)?;
            let source = match (flow.client, flow.to) {
                (Party::Container(id), _) => lab.resolve(Address::Container(id), flow.version)?,
                // The owner connects from the VIP, which may since have moved to another host.
                (Party::Host(id), Address::Vip(_, lan)) if source == to => {
                    lab.resolve(Address::Nic(id, lan), flow.version)?
                }
                _ => source,
            };
            let any = Choices::about(&lab.network, flow).pick(&hosts);
            let host = if let Address::Local(host, _) = flow.to {
                host
            } else {
                any
            };
            let port = format!(
                "{}{}",
                flow.port,
                if flow.kind == Kind::Tcp { "" } else { "/udp" }
            );
            let question = format!("{source} {to} {port} on host{host}");
            let request = Request::PolicyTest {
                from: source.to_string(),
                to: to.to_string(),
                port,
            };
            let (is_right, answer) = match lab.nodes[&host].call(&request) {
                Ok(Response::PolicyVerdict(verdict)) => (
                    verdict.allowed != expectation.has(Verdict::Denied),
                    verdict.reason,
                ),
                Ok(other) => bail!("not a verdict: {other:?}"),
                Err(error) => {
                    // Only NAT can hide the verdict.
                    let may_not_know = !matches!(flow.to, Address::Container(_));
                    (
                        may_not_know && error.to_string().contains("cannot tell"),
                        error.to_string(),
                    )
                }
            };
            if !is_right {
                self.violations.insert(
                    (Symptom::WrongVerdict, Some(flow)),
                    format!("{question}: {answer:?}"),
                );
            }
        }
        Ok(())
    }

    /// Repeats some denied flows until `weft policy drops` has one of their source ports.
    fn wait_for_denials(&mut self, lab: &Lab<'_>) -> Result<()> {
        let is_denied = |expectation: &Expectation| {
            expectation.has(Verdict::Denied) && !expectation.is_translated
        };
        let mut denied = Vec::from_iter(
            self.expected
                .keys()
                .filter(|flow| is_denied(&self.expected[flow]))
                .copied(),
        );
        denied.sort_by_cached_key(|flow| (flow.client, Choices::about(&lab.network, flow)));
        let by_client = denied.chunk_by(|one, other| one.client == other.client);
        let mut missing: BTreeSet<Flow> = by_client
            .flat_map(|flows| flows.iter().take(DENIALS_PER_CLIENT))
            .copied()
            .collect();
        for window in windows(self.limit) {
            let mut ports = BTreeSet::new();
            for node in lab.nodes.values() {
                let Response::Denied(drops) = node.call(&Request::PolicyDrops)? else {
                    bail!("not a list of drops")
                };
                ports.extend(drops.iter().map(|drop| drop.from_port));
            }
            for attempt in self.attempts() {
                // A flow that has arrived instead breaks another law.
                let has_arrived = attempt
                    .arrivals
                    .iter()
                    .any(|(server, _)| self.expected[&attempt.flow].forbids(*server));
                if has_arrived || ports.contains(&attempt.source_port) {
                    missing.remove(&attempt.flow);
                }
            }
            if missing.is_empty() {
                break;
            }
            self.send(lab, |flow, _| missing.contains(flow), 4 * WINDOW + window)?;
        }
        let hidden = missing.into_iter().map(|flow| {
            (
                (Symptom::HiddenDrop, Some(flow)),
                "is on no host's list".to_owned(),
            )
        });
        self.violations.extend(hidden);
        Ok(())
    }

    fn load_ruleset(&mut self, lab: &Lab<'_>) {
        let host = Choices::about(&lab.network, &lab.network)
            .pick(&lab.network.hosts)
            .id;
        if let Err(error) = lab.nodes[&host].ruleset.try_elsewhere() {
            let error = Vec::from_iter(error.root_cause().to_string().lines().take(3)).join(" ");
            self.violations
                .insert((Symptom::Unloadable, None), format!("host{host}: {error}"));
        }
    }
}

/// Whether a forbidden flow must stay away from this server even in the middle of a step.
fn holds_during(step: &Step, network: &Network, flow: Flow, server: Party) -> bool {
    let host_of = |party| match party {
        Party::Container(id) => Some(network.container(id).host),
        Party::Host(_) | Party::Machine(_) => None,
    };
    let (from, to) = (host_of(flow.client), host_of(server));
    if let Step::ApplyWithout(away, _) = *step {
        // A router enforces its old rules until it is back, but sleeve waits for that.
        let [first, away] = [network.hosts[0], network.host(away)];
        let is_sleeve = network.settings.datapath == Datapath::Sleeve || first.site != away.site;
        let is_direct = matches!(flow.to, Address::Container(_));
        return is_sleeve && is_direct && (from, to) == (Some(first.id), Some(away.id));
    }
    let Step::Disrupt(host, disruption) = *step else {
        return true;
    };
    match disruption {
        Disruption::Restart | Disruption::Conntrack => true,
        // What the LAN sends to the host's own addresses, or across it, is up to the host's
        // firewall. Without a policy, containers go on talking, also with forged addresses.
        Disruption::Flush | Disruption::Flushes => {
            let is_in_overlay = from.is_some() && flow.to.is_overlay();
            let is_unchecked = network.policies.is_empty() && matches!(flow.kind, Kind::Raw(_));
            (to.is_some() || from == Some(host) || is_in_overlay) && !is_unchecked
        }
        // A saved ruleset may be outdated, and a reboot moves addresses.
        Disruption::Reload | Disruption::Wreck | Disruption::Reboot | Disruption::Reinstall => {
            false
        }
    }
}

/// Returns the lengths of rounds, which grow for the sake of a busy machine, until `limit` has
/// passed.
fn windows(limit: Duration) -> impl Iterator<Item = Duration> {
    let end = deadline::now() + limit;
    (1..)
        .map(|round| WINDOW * round)
        .take_while(move |_| deadline::now() < end)
}

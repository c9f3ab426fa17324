//! The edge: published ports and egress, between an office and two rented servers.
//!
//! A [`Story`] is played on real hosts, with real Docker and Compose. After each step, all flows
//! must come to do what a model says. Meanwhile, steady traffic shows what happens in between.
//! `tests/README.md` lists the laws, and what the model does not compare.
//!
//! ```text
//! world story    the machines and their addresses; the changes, and how a seed draws them
//! model          what each flow must do
//! underlay       the networks, and the machines without Weft
//! machines       the hosts: how they join, stop and boot
//! operator       the commands of each change
//! traffic        servers, probes, and the traffic that never stops
//! ```

mod machines;
mod model;
mod operator;
mod story;
mod traffic;
mod underlay;
mod world;

pub use story::{Change, Story};
pub use world::{Client, Entrance, Host, Service, World};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use self::machines::in_parallel;
use self::model::{Flow, Law, Model};
use self::operator::Operator;
use self::traffic::{Probe, Prober, Sighting, Watch};
use self::world::is_private;
use crate::timing::Mode;
use crate::{Fabric, Netns, deadline, problems};

/// How long the routers may take to settle after a step.
const SOON: Duration = Duration::from_secs(15);
/// The time between two attempts of a probe.
const RETRY: Duration = Duration::from_millis(400);
/// How many violations of each law a failure lists.
const LISTED: usize = 30;

/// The network at the end of a story.
#[derive(Debug)]
pub struct Network {
    operator: Operator,
    model: Model,
}

impl Network {
    /// Runs a script on a host, and returns what it has printed.
    ///
    /// # Errors
    /// When a command fails.
    pub fn run(&self, host: Host, script: &str) -> Result<String> {
        self.operator.machines.run(host, script)
    }

    /// Returns the namespace of a client.
    #[must_use]
    pub fn client(&self, client: Client) -> &Netns {
        &self.operator.stations[client.name()].netns
    }

    /// Returns the namespaces of a service's containers, in the order of their starts.
    #[must_use]
    pub fn containers(&self, service: Service) -> Vec<&Netns> {
        let all = self.model.containers.iter();
        all.filter(|container| container.service == service)
            .map(|container| &self.operator.stations[&container.name].netns)
            .collect()
    }
}

/// Plays a story. With a `baseline`, which is the path of its `weft`, all hosts begin with that.
///
/// `WEFT_DUMP=DIR` saves the kernel state of the hosts in `DIR/NAME`, after each step that fails.
///
/// # Errors
/// When a law is broken or a command fails. The story goes on after a broken law, so the error
/// lists them all.
pub fn play(
    fabric: &Fabric,
    name: &str,
    story: &Story,
    baseline: Option<&Path>,
) -> Result<Network> {
    let mut verdict = Verdict::default();
    let played = Player::start(fabric, name, story, baseline, &mut verdict)
        .and_then(|player| player.play(story));
    if played.is_ok() && verdict.broken.is_empty() {
        return played;
    }
    let mut report = format!("{name}: {story}");
    for (law, violations) in &verdict.broken {
        writeln!(report, "\nBroken {} times: {law}", violations.len())?;
        for violation in violations.iter().take(LISTED) {
            writeln!(report, "  {violation}")?;
        }
    }
    if let Err(error) = played {
        writeln!(report, "\nThe story ended early: {error:#}")?;
    }
    bail!(report)
}

/// The violations so far.
#[derive(Default)]
struct Verdict {
    broken: BTreeMap<Law, Vec<String>>,
    /// What has broken each law, so that it is listed only for the first step.
    culprits: BTreeSet<(Law, String)>,
}

impl Verdict {
    fn add(&mut self, law: Law, step: usize, culprit: String, evidence: &str) {
        let violation = format!("step {step}: {culprit}: {evidence}");
        if self.culprits.insert((law, culprit)) {
            self.broken.entry(law).or_default().push(violation);
        }
    }
}

/// The client, the probe and the server of a connection that stays open.
type Ends = (String, Probe, String);

struct Player<'a> {
    connections: BTreeMap<Ends, TcpStream>,
    prober: Prober,
    operator: Operator,
    model: Model,
    watch: Arc<Watch>,
    /// For each epoch of the watch, its step and the models that may be in effect.
    epochs: Vec<(usize, Vec<Model>)>,
    verdict: &'a mut Verdict,
    dump: Option<PathBuf>,
    name: String,
    start: std::time::Instant,
}

impl<'a> Player<'a> {
    fn start(
        fabric: &Fabric,
        name: &str,
        story: &Story,
        baseline: Option<&Path>,
        verdict: &'a mut Verdict,
    ) -> Result<Self> {
        let start = deadline::now();
        let watch = Arc::default();
        let operator = Operator::start(fabric, story, baseline, &watch)?;
        let visitor = &operator.stations[Client::Visitor.name()].netns;
        let model = Model::new(story.world.clone(), baseline.is_some());
        let dump = std::env::var_os("WEFT_DUMP").filter(|directory| !directory.is_empty());
        Ok(Self {
            connections: BTreeMap::new(),
            prober: Prober::start(visitor, &story.world.public_udp_ports(), &watch)?,
            operator,
            epochs: vec![(0, vec![model.clone()])],
            model,
            watch,
            verdict,
            name: name.to_owned(),
            start,
            dump: dump.map(|directory| Path::new(&directory).join(name.replace(' ', "-"))),
        })
    }

    fn play(mut self, story: &Story) -> Result<Network> {
        for (step, changes) in (1..).zip(&story.steps) {
            let known = self.verdict.culprits.len();
            let taken = self.take_step(step, changes);
            self.judge_sightings();
            println!(
                "{}: step {step} is over after {:.1?}",
                self.name,
                self.start.elapsed()
            );
            if let Some(directory) = &self.dump
                && (taken.is_err() || self.verdict.culprits.len() > known)
            {
                let machines = &self.operator.machines;
                machines.dump(&directory.join(format!("step-{step}")))?;
            }
            taken.with_context(|| format!("step {step}"))?;
        }
        self.check_status(story.steps.len());
        self.judge_sightings();
        Ok(Network {
            operator: self.operator,
            model: self.model,
        })
    }

    fn take_step(&mut self, step: usize, changes: &[Change]) -> Result<()> {
        let mut models = vec![self.model.clone()];
        let mut halfway = Vec::new();
        for change in changes {
            self.model.apply(change);
            halfway.extend(self.model.halfway(change));
            models.push(self.model.clone());
        }
        self.begin_epoch(step, [models.clone(), halfway].concat());
        for (change, [before, after]) in changes.iter().zip(models.array_windows()) {
            self.operator.make(change, before, after)?;
            self.connections
                .retain(|(_, _, server), _| !after.may_break(change, server));
        }
        self.settle(step)?;
        self.begin_epoch(step, vec![self.model.clone()]);
        Ok(())
    }

    fn begin_epoch(&mut self, step: usize, models: Vec<Model>) {
        self.epochs.push((step, models));
        self.watch.begin_epoch();
    }

    /// Returns how long to wait. Once a law is broken, the rest of the story only adds evidence.
    fn limit(&self) -> Duration {
        if self.verdict.broken.is_empty() {
            Mode::current().timeout(SOON)
        } else {
            SOON
        }
    }

    /// Repeats each probe until it has the right outcome, and then tries the open connections.
    fn settle(&mut self, step: usize) -> Result<()> {
        let (stations, prober, limit) = (&self.operator.stations, &self.prober, self.limit());
        let known = &self.verdict.culprits;
        let mut flows = self.model.flows();
        flows.retain(|flow| stations.contains_key(&flow.from));
        let outcomes = in_parallel(&flows, |flow| {
            stations[&flow.from].netns.run(|| {
                let end = deadline::now() + limit;
                loop {
                    let (answer, connection) = prober.send(&flow.from, flow.probe)?;
                    let broken = flow.judge(answer.as_ref());
                    let is_known = |law| known.contains(&(law, flow.to_string()));
                    if broken.is_none_or(is_known) || deadline::now() > end {
                        return Ok((answer, connection));
                    }
                    deadline::pause(RETRY);
                }
            })
        })?;

        let mut opened = BTreeMap::new();
        for (flow, (answer, connection)) in flows.iter().zip(outcomes) {
            if let Some(law) = flow.judge(answer.as_ref()) {
                let found = answer.map_or("silence".to_owned(), |answer| answer.to_string());
                let evidence = format!("expected {}, found {found}", flow.expected);
                self.verdict.add(law, step, flow.to_string(), &evidence);
            } else if let Some(ends) = lasting_ends(flow) {
                opened.extend(connection.map(|connection| (ends, connection)));
            }
        }
        self.check_connections(step, opened)
    }

    /// Sends a byte through each connection whose flow still exists. Keeps those that echo it, and
    /// of those just `opened` the others.
    fn check_connections(&mut self, step: usize, opened: BTreeMap<Ends, TcpStream>) -> Result<()> {
        let mut old = std::mem::replace(&mut self.connections, opened);
        old.retain(|ends, _| self.connections.contains_key(ends));
        let limit = self.limit();
        let echoes = in_parallel(old.values(), |mut connection| {
            connection.set_read_timeout(Some(limit))?;
            let sent = connection.write_all(&[1]);
            Ok(sent.and_then(|()| connection.read_exact(&mut [0])))
        })?;
        for ((ends, connection), echo) in old.into_iter().zip(echoes) {
            match echo {
                Ok(()) => _ = self.connections.insert(ends, connection),
                Err(error) => {
                    let culprit = format!("{} {:?}", ends.0, ends.1);
                    let evidence = error.to_string();
                    self.verdict.add(Law::Connections, step, culprit, &evidence);
                }
            }
        }
        Ok(())
    }

    /// Judges the steady traffic by the models of the time at which it was sent.
    fn judge_sightings(&mut self) {
        for ((epoch, sighting), count) in self.watch.take() {
            let (step, models) = &self.epochs[epoch];
            let mut models = models.iter();
            let (law, is_allowed, culprit) = match sighting {
                Sighting::Beacon { container, source } => (
                    Law::ChosenAddress,
                    models.any(|model| model.may_leave_by(&container, source)),
                    format!("{container} has left by {source}"),
                ),
                Sighting::Visit { container, source } => (
                    Law::ClientAddress,
                    !is_private(source) || models.any(|model| !model.on_baseline.is_empty()),
                    format!("{container} has seen the visitor as its neighbour {source}"),
                ),
            };
            if !is_allowed {
                let time = ["after", "during"][epoch % 2];
                let evidence = format!("{count} datagrams {time} the step");
                self.verdict.add(law, *step, culprit, &evidence);
            }
        }
    }

    fn check_status(&mut self, step: usize) {
        let limit = self.limit();
        for host in [
            Host::Office1,
            Host::Office2,
            self.model.first_server,
            Host::Vps2,
        ] {
            let mut errors = String::new();
            let is_healthy = deadline::happens_within(limit, || {
                let found = problems::in_status(self.operator.machines.get(host).host());
                errors = format!("{found:?}");
                found.is_ok_and(|all| all.iter().all(|problem| !problem.is_error()))
            });
            if !is_healthy {
                let culprit = host.name().to_owned();
                self.verdict.add(Law::Status, step, culprit, &errors);
            }
        }
    }
}

fn lasting_ends(flow: &Flow) -> Option<Ends> {
    let is_promised = flow.lasts && !flow.expected.is_optional;
    let server = flow.expected.server.clone().filter(|_| is_promised)?;
    Some((flow.from.clone(), flow.probe, server))
}

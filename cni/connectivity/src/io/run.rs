//! One test run: inspects the cluster, starts the test pods, runs all checks in them, and removes
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use serde::de::DeserializeOwned;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::kubectl::{Kubectl, KubectlError};
use super::now;
use crate::action::{Action, ActionError, ActionResult};
use crate::check::Check;
use crate::checks::{self, routers::Router};
use crate::cluster::{Cluster, PortMapping, TestPod};
use crate::manifest::Plan;
use crate::objects::{Event, List, Node, Pod, Service};
use crate::report::{Failure, Outcome, Report, Verdict};

/// Maximum number of concurrent kubectl processes.
const CONCURRENCY: usize = 16;
/// Polling interval while the nodes or the test pods start.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before failed checks are retried. It outlasts the five seconds for which the cluster DNS
/// caches a response.
const RETRY_DELAY: Duration = Duration::from_secs(6);
/// The label selector for router pods.
const ROUTERS: &str = "app.kubernetes.io/name=weft";

/// The options of a connectivity test run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `kubectl` binary.
    pub kubectl: PathBuf,
    /// Flags for every `kubectl` command, such as `--context`.
    pub flags: Vec<OsString>,
    /// The image of the test pods; by default the routers' image.
    pub image: Option<String>,
    /// Whether to keep the test pods after the run.
    pub keep: bool,
    /// A TCP server outside the cluster; `None` skips the external connectivity checks.
    pub outside: Option<SocketAddr>,
    /// How long the nodes may take to start, and then the test pods.
    pub timeout: Duration,
}

/// Why a run produced no report.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A `kubectl` command failed.
    #[error(transparent)]
    Kubectl(#[from] KubectlError),
    /// No node is ready.
    #[error("no cluster node is ready: see 'kubectl get nodes'")]
    NoNode,
    /// No router pod was found, and no image was specified.
    #[error(
        "no pod has the label {ROUTERS}: install Weft first, or specify its image with --image"
    )]
    NoRouter,
    /// No test pod has started.
    #[error("no test pod has started: {0}")]
    NoPod(String),
    /// The process received SIGINT, SIGTERM or SIGHUP.
    #[error("interrupted")]
    Interrupted,
    /// The runtime or the signal handlers could not be set up.
    #[error("{0}")]
    System(#[from] std::io::Error),
}

/// Runs all checks. Unless [`Options::keep`] is set, removes everything it created, even after an
/// error or a signal.
///
/// # Errors
/// If the checks could not be run. Failed checks are not an error; they are in the report.
pub fn run(options: &Options, progress: &mut dyn FnMut(&str)) -> Result<Report, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        // This creates nothing, so a signal may end it.
        let test = Test::prepare(options, progress).await?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        let result = tokio::select! {
            result = test.run(progress) => result,
            _ = interrupt.recv() => Err(Error::Interrupted),
            _ = terminate.recv() => Err(Error::Interrupted),
            _ = hangup.recv() => Err(Error::Interrupted),
        };
        test.clean_up(progress).await;
        result
    })
}

/// One test run: its options, and the cluster state that was read before the test pods were
/// created.
struct Test {
    kubectl: Kubectl,
    plan: Plan,
    keep: bool,
    outside: Option<SocketAddr>,
    timeout: Duration,
    /// The nodes that are ready.
    nodes: Vec<Node>,
    /// The router pods.
    routers: Vec<Pod>,
    has_dns: bool,
    api_server: Option<SocketAddr>,
    begin: Instant,
}

/// Lists the nodes and the routers, once no node is starting or the deadline has passed.
async fn started_nodes(
    kubectl: &Kubectl,
    deadline: Instant,
    progress: &mut dyn FnMut(&str),
) -> Result<(Vec<Node>, Vec<Pod>), Error> {
    let mut is_announced = false;
    loop {
        let (nodes, routers) = tokio::try_join!(
            kubectl.get::<List<Node>>(&["nodes", "-l", "kubernetes.io/os=linux"]),
            kubectl.get::<List<Pod>>(&["pods", "-A", "-l", ROUTERS]),
        )?;
        let (nodes, routers) = (nodes.items, routers.items);
        if !nodes.iter().any(|node| node.is_starting(&routers)) || now() >= deadline {
            return Ok((nodes, routers));
        }
        if !std::mem::replace(&mut is_announced, true) {
            progress("waiting for the nodes and their routers to become ready");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Results by test pod name and action.
type Findings = BTreeMap<(String, Action), ActionResult>;

impl Test {
    async fn prepare(options: &Options, progress: &mut dyn FnMut(&str)) -> Result<Self, Error> {
        let begin = now();
        let kubectl = Kubectl {
            binary: options.kubectl.clone(),
            flags: options.flags.clone(),
        };
        let (nodes, routers) = started_nodes(&kubectl, begin + options.timeout, progress).await?;
        let (dns, api) = tokio::try_join!(
            kubectl.get::<List<Service>>(&["services", "-A", "-l", "k8s-app=kube-dns"]),
            kubectl.get::<Service>(&["service", "-n", "default", "kubernetes"]),
        )?;
        let nodes: Vec<Node> = nodes.into_iter().filter(Node::is_ready).collect();
        if nodes.is_empty() {
            return Err(Error::NoNode);
        }
        let image = options
            .image
            .clone()
            .or_else(|| routers.iter().find_map(image_of))
            .ok_or(Error::NoRouter)?;
        let api_server = match (api.spec.cluster_ip.parse(), api.spec.ports.first()) {
            (Ok(ip), Some(port)) => Some(SocketAddr::new(ip, port.port)),
            _ => None,
        };
        Ok(Self {
            kubectl,
            plan: unique_plan(image),
            keep: options.keep,
            outside: options.outside,
            timeout: options.timeout,
            nodes,
            routers,
            has_dns: !dns.items.is_empty(),
            api_server,
            begin,
        })
    }

    async fn run(&self, progress: &mut dyn FnMut(&str)) -> Result<Report, Error> {
        // Two DaemonSets, and the pod `single`.
        let expected = 2 * self.nodes.len() + 1;
        progress(&format!(
            "starting {expected} pods on {} nodes, in namespace {}",
            self.nodes.len(),
            self.plan.namespace
        ));
        let objects = self.plan.objects().to_string();
        self.kubectl
            .run(&["create", "-f", "-"], objects.as_bytes())
            .await?;

        // Query the routers while the pods start.
        let (routers, started) = tokio::join!(self.ask_routers(), self.start(expected, progress));
        let (pods, started) = started?;
        let cluster = self.cluster(&pods, &routers).await?;

        let names: Vec<String> = self
            .nodes
            .iter()
            .map(|node| node.metadata.name.clone())
            .collect();
        let mut outcomes = checks::routers::evaluate(&names, &routers);
        outcomes.push(started);
        progress("checking connectivity");
        let quick = checks::quick(&cluster);
        outcomes.extend(self.execute(&cluster, &quick, progress).await);
        progress("checking large transfers and encryption");
        let thorough = checks::thorough(&cluster);
        outcomes.extend(self.execute(&cluster, &thorough, progress).await);
        checks::skip_external_if_offline(&cluster, &mut outcomes);

        Ok(Report {
            ok: outcomes
                .iter()
                .all(|outcome| outcome.verdict != Verdict::Failed),
            nodes: cluster.pods.len(),
            seconds: (self.begin.elapsed().as_secs_f64() * 10.0).round() / 10.0,
            namespace: self.plan.namespace.clone(),
            checks: outcomes,
        })
    }

    /// Deletes the test namespace, unless `--keep` was given.
    async fn clean_up(&self, progress: &mut dyn FnMut(&str)) {
        let namespace = &self.plan.namespace;
        if self.keep {
            progress(&format!(
                "keeping the test pods: 'kubectl delete namespace {namespace}' removes them"
            ));
            return;
        }
        let words = [
            "delete",
            "namespace",
            namespace,
            "--ignore-not-found",
            "--wait=false",
        ];
        if let Err(error) = self.kubectl.run(&words, &[]).await {
            progress(&format!(
                "cannot delete namespace {namespace} ({error}): remove it with 'kubectl delete \
                 namespace'"
            ));
        }
    }

    /// Runs `weft status` and `weft doctor` in every ready router pod.
    async fn ask_routers(&self) -> Vec<Router> {
        // Each router takes two `kubectl` processes.
        let limit = Semaphore::new(CONCURRENCY / 2);
        let ask = async |pod: &Pod| {
            // `acquire` cannot fail, because the semaphore is never closed.
            let _permit = limit.acquire().await;
            let target = [
                "-n",
                &pod.metadata.namespace,
                &pod.metadata.name,
                "-c",
                container_of(pod),
            ];
            let (status, doctor) = tokio::join!(
                self.kubectl.weft(&target, &["status", "-o", "json"]),
                self.kubectl.weft(&target, &["doctor", "-o", "json"]),
            );
            Router {
                node: pod.spec.node_name.clone(),
                status,
                doctor,
            }
        };
        let ready = self.routers.iter().filter(|pod| pod.is_ready());
        join_all(ready.map(ask)).await
    }

    /// Waits for the test pods. Returns those that are ready, and the outcome of the `pods-start`
    /// check.
    async fn start(
        &self,
        expected: usize,
        progress: &mut dyn FnMut(&str),
    ) -> Result<(Vec<Pod>, Outcome), Error> {
        let pods = self.wait_for_pods(expected, progress).await?;
        let mut failures = Vec::new();
        if pods.len() < expected {
            failures.push(Failure {
                tried: "test pods".to_owned(),
                found: format!("only {} of {expected} pods were created", pods.len()),
            });
        }
        let (ready, late): (Vec<Pod>, Vec<Pod>) = pods.into_iter().partition(Pod::is_ready);
        if !late.is_empty() {
            failures.extend(self.explain_late(&late).await?);
        }

        if ready.is_empty() {
            let why = match failures.first() {
                Some(failure) => failure.found.as_str(),
                None => "see 'kubectl get events -A'",
            };
            return Err(Error::NoPod(why.to_owned()));
        }
        let advice = "Run again with --keep and see 'kubectl describe pod'. The checks below skip \
                      these pods.";
        let description = "test pods start on every node";
        let outcome = Outcome::evaluated("pods-start", description, failures, advice);
        Ok((ready, outcome))
    }

    /// Returns all test pods, once the `expected` number is ready or the timeout has passed.
    async fn wait_for_pods(
        &self,
        expected: usize,
        progress: &mut dyn FnMut(&str),
    ) -> Result<Vec<Pod>, Error> {
        let begin = now();
        loop {
            let pods: Vec<Pod> = self.list(&["pods"]).await?;
            let ready = pods.iter().filter(|pod| pod.is_ready()).count();
            if ready >= expected || begin.elapsed() > self.timeout {
                progress(&format!(
                    "{ready} of {expected} pods are ready after {:.1} s",
                    begin.elapsed().as_secs_f64()
                ));
                return Ok(pods);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Says why each of these pods is not ready, from its status or else its last warning.
    async fn explain_late(&self, late: &[Pod]) -> Result<Vec<Failure>, Error> {
        let words = ["events", "--field-selector", "type=Warning"];
        let events: Vec<Event> = self.list(&words).await?;
        let mut failures = Vec::new();
        for pod in late {
            let event = events
                .iter()
                .rfind(|event| event.involved_object.name == pod.metadata.name);
            let why = pod
                .waiting_reason()
                .or_else(|| event.map(|event| event.message.clone()));
            failures.push(Failure {
                tried: format!("{} on {}", pod.metadata.name, pod.spec.node_name),
                found: why.unwrap_or_else(|| "still starting".to_owned()),
            });
        }
        Ok(failures)
    }

    /// Lists objects in the test namespace.
    async fn list<T: DeserializeOwned>(&self, words: &[&str]) -> Result<Vec<T>, Error> {
        let words = [words, &["-n", self.plan.namespace.as_str()]].concat();
        Ok(self.kubectl.get::<List<T>>(&words).await?.items)
    }

    /// Lists the host ports of all pods. It asks node by node, because one list of a large cluster
    /// would outlast the timeout of `kubectl`.
    async fn mappings(&self) -> Result<Vec<PortMapping>, Error> {
        let limit = Semaphore::new(CONCURRENCY);
        let list = async |node: &Node| -> Result<Vec<PortMapping>, Error> {
            let _permit = limit.acquire().await;
            let selector = format!("--field-selector=spec.nodeName={}", node.metadata.name);
            let pods: List<Pod> = self.kubectl.get(&["pods", "-A", &selector]).await?;
            let mappings = pods.items.iter().flat_map(|pod| PortMapping::of(pod, node));
            Ok(mappings.collect())
        };
        Ok(try_join_all(self.nodes.iter().map(list)).await?.concat())
    }

    /// Collects the inputs of the checks.
    async fn cluster(&self, pods: &[Pod], routers: &[Router]) -> Result<Cluster, Error> {
        let services: Vec<Service> = self.list(&["services"]).await?;
        let with_prefix = |name: &str| {
            let mut found: Vec<TestPod> = pods
                .iter()
                .filter(|pod| pod.metadata.name.starts_with(name))
                .filter_map(|pod| TestPod::new(pod, &self.nodes))
                .collect();
            found.sort_by(|a, b| a.node.cmp(&b.node));
            found
        };
        Ok(Cluster {
            pods: with_prefix("pods-"),
            hosts: with_prefix("hosts-"),
            single: with_prefix("single").pop(),
            services: services
                .into_iter()
                .map(|one| (one.metadata.name.clone(), one))
                .collect(),
            host_port: self.plan.host_port,
            mappings: self.mappings().await?,
            namespace: self.plan.namespace.clone(),
            has_dns: self.has_dns,
            api_server: self.api_server,
            outside: self.outside,
            encryption: checks::routers::expects_encryption(routers),
        })
    }

    /// Runs checks, and retries the failed ones once.
    async fn execute(
        &self,
        cluster: &Cluster,
        checks: &[Check],
        progress: &mut dyn FnMut(&str),
    ) -> Vec<Outcome> {
        let mut outcomes = self.execute_once(cluster, checks).await;
        let failed = |outcome: &Outcome| outcome.verdict == Verdict::Failed;
        let again: Vec<Check> = checks
            .iter()
            .zip(&outcomes)
            .filter(|(_, outcome)| failed(outcome))
            .map(|(check, _)| check.clone())
            .collect();
        if again.is_empty() {
            return outcomes;
        }

        let names = Vec::from_iter(again.iter().map(|check| check.name)).join(", ");
        progress(&format!("not passed yet, trying again: {names}"));
        sleep(RETRY_DELAY).await;
        let retried = self.execute_once(cluster, &again).await;
        let to_replace = outcomes.iter_mut().filter(|outcome| failed(outcome));
        for (outcome, retried) in to_replace.zip(retried) {
            *outcome = retried;
        }
        outcomes
    }

    async fn execute_once(&self, cluster: &Cluster, checks: &[Check]) -> Vec<Outcome> {
        // Checks that share an action run it only once.
        let mut work: BTreeMap<String, BTreeSet<Action>> = BTreeMap::new();
        for attempt in checks.iter().flat_map(|check| &check.attempts) {
            work.entry(attempt.from.clone())
                .or_default()
                .insert(attempt.action.clone());
        }

        // The pods of a node take their turns together, because one captures what the other sends.
        let mut work = Vec::from_iter(work);
        work.sort_by_cached_key(|(name, _)| {
            let mut pods = cluster.pods.iter().chain(&cluster.hosts);
            pods.find(|pod| pod.name == *name).map(|pod| &pod.node)
        });

        let limit = Semaphore::new(CONCURRENCY);
        let probing = work.into_iter().map(|(pod, actions)| {
            let limit = &limit;
            async move {
                let _permit = limit.acquire().await;
                self.probe(pod, actions.into_iter().collect()).await
            }
        });
        let findings: Findings = join_all(probing).await.into_iter().flatten().collect();
        checks
            .iter()
            .map(|check| evaluate(check, &findings))
            .collect()
    }

    /// Runs actions in one test pod.
    async fn probe(&self, pod: String, actions: Vec<Action>) -> Findings {
        let request = serde_json::json!(actions).to_string();
        let target = ["-n", self.plan.namespace.as_str(), pod.as_str()];
        let found = self
            .kubectl
            .weft::<Vec<ActionResult>>(&target, &["connectivity-test", "probe", &request])
            .await;
        let found = match found {
            Ok(found) if found.len() == actions.len() => found,
            other => {
                let why = other
                    .err()
                    .unwrap_or_else(|| "the test pod runs a different version of Weft".to_owned());
                vec![not_run(format!("kubectl exec: {why}")); actions.len()]
            }
        };
        actions
            .into_iter()
            .map(|action| (pod.clone(), action))
            .zip(found)
            .collect()
    }
}

fn evaluate(check: &Check, findings: &Findings) -> Outcome {
    let mut results = Vec::new();
    for attempt in &check.attempts {
        let key = (attempt.from.clone(), attempt.action.clone());
        let result = findings.get(&key).cloned();
        results.push(result.unwrap_or_else(|| not_run("action was not run".to_owned())));
    }
    check.evaluate(&results)
}

fn not_run(reason: String) -> ActionResult {
    ActionResult::Failed {
        why: ActionError::Other(reason),
        after: 0,
    }
}

/// Returns Weft's image in a router pod.
fn image_of(pod: &Pod) -> Option<String> {
    let name = container_of(pod);
    let container = pod.spec.containers.iter().find(|one| one.name == name)?;
    Some(container.image.clone())
}

/// Returns the name of the container that runs `weft` in a router pod.
fn container_of(pod: &Pod) -> &str {
    let containers = &pod.spec.containers;
    let named = containers
        .iter()
        .find(|container| container.name == "weft")
        .or(containers.first());
    named.map_or("weft", |container| container.name.as_str())
}

/// Derives a namespace and host ports from the time, so that concurrent runs do not collide.
fn unique_plan(image: String) -> Plan {
    /// Without vowels, a suffix cannot spell a word.
    const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut number = since.as_secs().wrapping_mul(1_000_000) + u64::from(since.subsec_micros());
    // A run takes two ports in a row, below the NodePorts, which start at 30000.
    let host_port = 21_000 + u16::try_from(number % 4_000).unwrap_or_default() * 2;
    let mut namespace = "weft-test-".to_owned();
    for _ in 0..5 {
        let digit = usize::try_from(number % 27).unwrap_or_default();
        namespace.push(char::from(ALPHABET[digit]));
        number /= 27;
    }
    Plan {
        namespace,
        image,
        host_port,
    }
}

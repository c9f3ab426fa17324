//! Generated networks on the real kernel. `tests/README.md` states the five laws that they must
//! keep.
//!
//! ```text
//!   seed ── draw ──► scenario ──► lab ──── probe ───► laws ── a violation ──► shrink
//!                        └──► network ── flows, model ──┘
//! ```
//!
//! `stranger` and `candidate` draw smaller networks, each around one attacker.
//!
//! | variable | what it does |
//! |---|---|
//! | `WEFT_SEED=7` | tries this seed |
//! | `WEFT_SEEDS=200` | tries this many, from that seed on |
//! | `WEFT_JOBS=3` | runs this many at once |
//! | `WEFT_SECONDS=30` | waits this long for a flow to work |
//! | `WEFT_HOLD=60` | keeps the hosts of a failure up for this many seconds |
//! | `WEFT_DUMP=DIR` | saves the kernel state and the logs of a failure there |
//! | `WEFT_SHRINK=0` | does not shrink the first failure |
//! | `WEFT_SCENARIO=FILE` | runs this file instead of those in `scenarios` |

mod candidate;
mod draw;
mod flows;
mod frames;
mod lab;
mod laws;
mod model;
mod network;
mod plaintext;
mod probe;
mod sabotage;
mod scenario;
mod shrink;
mod stranger;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rayon::iter::{ParallelBridge as _, ParallelIterator as _};

use lab::Lab;
use laws::{Laws, Violations};
use plaintext::Exemptions;
use scenario::Scenario;

/// How long a flow may take to work while a scenario shrinks. Every try that still fails may wait
/// this long.
const SHRINKING_LIMIT: Duration = Duration::from_secs(5);

fn number<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn generated_networks_keep_the_five_laws() -> Result<()> {
    let seeds = weft_tests::seeds(1..7);
    run_all(
        seeds
            .map(|seed| (format!("seed {seed}"), draw::scenario(seed)))
            .collect(),
    )
}

#[test]
fn generated_strangers_neither_read_nor_inject_vxlan() -> Result<()> {
    run_seeds(stranger::run)
}

#[test]
fn generated_programs_on_a_candidate_reach_no_isolated_backend() -> Result<()> {
    run_seeds(candidate::run)
}

/// Runs an attacker's seeds one after the other. Two are enough for both IP versions.
fn run_seeds(run: fn(u64) -> Result<()>) -> Result<()> {
    let mut failed = Vec::new();
    for seed in weft_tests::seeds(1..3) {
        if let Err(error) = run(seed) {
            println!("seed {seed} fails: {error:#}");
            failed.push(seed);
        }
    }
    ensure!(failed.is_empty(), "the seeds {failed:?} fail");
    Ok(())
}

#[test]
fn recorded_scenarios_keep_the_five_laws() -> Result<()> {
    let files: Vec<PathBuf> = match std::env::var_os("WEFT_SCENARIO") {
        Some(file) => vec![file.into()],
        None => {
            let entries = std::fs::read_dir(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/suites/networks/scenarios"
            ))?;
            entries
                .map(|entry| Ok(entry?.path()))
                .collect::<Result<_>>()?
        }
    };
    let read = |file: &PathBuf| {
        Ok((
            file.display().to_string(),
            Scenario::parse(&std::fs::read_to_string(file)?)?,
        ))
    };
    run_all(files.iter().map(read).collect::<Result<_>>()?)
}

#[test]
fn a_printed_scenario_reads_back() -> Result<()> {
    for scenario in (0..20).map(draw::scenario) {
        ensure!(
            Scenario::parse(&scenario.to_string())? == scenario,
            "{scenario}"
        );
    }
    Ok(())
}

/// Runs named scenarios in parallel, and shrinks the first that breaks a law.
fn run_all(scenarios: Vec<(String, Scenario)>) -> Result<()> {
    // Each flow of a round has a socket.
    weft_tests::sys::raise_descriptor_limit();
    let limit = Duration::from_secs(number("WEFT_SECONDS").unwrap_or(30));
    let exemptions = Mutex::default();
    let run_one = |(name, scenario): (String, Scenario)| {
        let outcome = run(&scenario, limit, &exemptions, |lab| dump(lab, &name)).transpose();
        match &outcome {
            None => println!("{name} passes"),
            Some(Ok(failure)) => println!("{name} fails:\n{failure}"),
            Some(Err(error)) => println!("{name} fails: {error:#}\n{scenario}"),
        }
        Some((name, outcome?.ok()))
    };
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(number("WEFT_JOBS").unwrap_or(3))
        .build()?;
    let (names, failures): (Vec<_>, Vec<_>) = pool.install(|| {
        scenarios
            .into_iter()
            .par_bridge()
            .filter_map(run_one)
            .unzip()
    });
    println!("exemptions: {:?}", exemptions.into_inner()?);
    match failures.into_iter().flatten().next() {
        Some(failure) if number("WEFT_SHRINK") != Some(0) => {
            bail!("{names:?} fail. In short:\n{}", failure.shrink())
        }
        _ => ensure!(names.is_empty(), "{names:?} fail"),
    }
    Ok(())
}

/// Runs a scenario up to the first step that breaks a law, and adds to the `exemptions`.
fn run(
    scenario: &Scenario,
    limit: Duration,
    exemptions: &Mutex<Exemptions>,
    on_failure: impl Fn(&Lab<'_>),
) -> Result<Option<Failure>> {
    let mut failure = None;
    weft_tests::scenario(|fabric| {
        let mut lab = Lab::new(fabric, scenario.settings)?;
        let mut laws = Laws::new(fabric, limit)?;
        for (at, step) in scenario.steps.iter().enumerate() {
            laws.take(&mut lab, step)
                .inspect_err(|_| on_failure(&lab))
                .with_context(|| format!("step {}, {step:?}", at + 1))?;
            if !laws.violations.is_empty() {
                on_failure(&lab);
                let scenario = Scenario {
                    steps: scenario.steps[..=at].to_vec(),
                    ..*scenario
                };
                hold(
                    fabric,
                    failure.insert(Failure {
                        scenario,
                        violations: laws.violations,
                    }),
                );
                break;
            }
        }
        let mut total = exemptions.lock().expect("no holder panics");
        for (exemption, count) in laws.exemptions {
            *total.entry(exemption).or_default() += count;
        }
        Ok(())
    })?;
    Ok(failure)
}

/// Saves the evidence of a failure. An error is only printed, so that it does not hide the failure.
fn dump(lab: &Lab<'_>, name: &str) {
    let Some(directory) = std::env::var_os("WEFT_DUMP") else {
        return;
    };
    let directory = Path::new(&directory).join(Path::new(name).file_stem().unwrap_or_default());
    match lab.dump(&directory) {
        Ok(()) => println!("the hosts' state is in {}", directory.display()),
        Err(error) => println!("{} is incomplete: {error:#}", directory.display()),
    }
}

fn hold(fabric: &weft_tests::Fabric, failure: &Failure) {
    if let Some(seconds) = number("WEFT_HOLD") {
        println!(
            "{failure}The hosts in {} stay up for {seconds} s.",
            fabric.home().display()
        );
        weft_tests::deadline::pause(Duration::from_secs(seconds));
    }
}

struct Failure {
    scenario: Scenario,
    violations: Violations,
}

impl Failure {
    /// Returns a smaller failure that has the gravest of these violations.
    fn shrink(self) -> Self {
        let Self {
            scenario,
            mut violations,
        } = self;
        let gravest = *violations.keys().next().expect("a failure has a violation");
        let scenario = shrink::shrink(scenario, |smaller| {
            match run(smaller, SHRINKING_LIMIT, &Mutex::default(), |_| ()) {
                Ok(Some(failure)) if failure.violations.contains_key(&gravest) => {
                    violations = failure.violations;
                    true
                }
                _ => false,
            }
        });
        Self {
            scenario,
            violations,
        }
    }
}

/// A scenario file, with the violations as comments. They come last, to survive in the tail of a
/// log.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scenario.fmt(f)?;
        for ((symptom, flow), details) in &self.violations {
            let flow = flow.map(|flow| format!("{flow}: ")).unwrap_or_default();
            writeln!(f, "# {symptom}: {flow}{details}")?;
        }
        Ok(())
    }
}

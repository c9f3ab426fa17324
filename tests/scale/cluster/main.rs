//! `make bench-scale`: what a full and busy cluster costs one router. `docs/performance.md`
//! explains the method.
//!
//! ```text
//!  real (cluster.rs)                             scripted, in one namespace
//!  router, kernel, containers ◄──── gossip ────► crowd.rs, each host with a record.rs
//!       ▲                     ◄──── sleeve ────► sleeve.rs
//!  weft-kube                  ◄──── watches ──── api_server.rs
//! ```
//!
//! [`measurements`] fills one column of the [`table`] for each mode and size, and [`plot`] draws
//! some of its rows.
mod api_server;
mod cluster;
mod crowd;
mod measurements;
mod meter;
mod plot;
mod record;
mod recorded;
mod sleeve;
mod table;
mod traffic;
mod workload;

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::runtime::{Builder, Runtime};
use weft_testbed::{Fabric, Netns, scenario};

use cluster::Cluster;
use measurements::MEASUREMENTS;
use table::Column;

const KUBERNETES: &str = "kubernetes";
const MODES: [&str; 2] = ["plain", KUBERNETES];

/// The run's options. They are `key=value` arguments, because `sudo` drops the environment.
struct Settings {
    /// The directory with `weft` and `weft-kube`.
    programs: PathBuf,
    plot: Option<PathBuf>,
    /// The numbers of scripted hosts, in ascending order.
    hosts: Vec<u32>,
    /// The number of containers on each host.
    containers: u32,
    policies: u32,
    modes: Vec<&'static str>,
    measurements: Vec<&'static str>,
    /// The duration of each of the two periods of churn.
    seconds: u32,
    /// Whether to record the figures instead of comparing them.
    writes: bool,
}

impl Settings {
    /// Reads the arguments. An empty value leaves the default.
    fn parse(arguments: impl Iterator<Item = String>) -> Result<Self> {
        let mut settings = Self {
            programs: "target/release".into(),
            plot: None,
            hosts: vec![10, 300, 1000],
            containers: 100,
            policies: 100,
            modes: MODES.into(),
            measurements: MEASUREMENTS.map(|(name, _)| name).into(),
            seconds: 30,
            writes: false,
        };
        for argument in arguments {
            let number = |text: &str, least, most| {
                let number = text
                    .parse()
                    .ok()
                    .filter(|number| (least..=most).contains(number));
                number.with_context(|| format!("{argument}: give a number from {least} to {most}"))
            };
            match argument.split_once('=') {
                Some((_, "")) => {}
                Some(("programs", path)) => settings.programs = path.into(),
                Some(("plot", path)) => settings.plot = Some(path.into()),
                Some(("hosts", sizes)) => {
                    let sizes = sizes
                        .split(',')
                        .map(|size| number(size, 2, record::HOST_LIMIT));
                    settings.hosts = sizes.collect::<Result<_>>()?;
                    settings.hosts.sort_unstable();
                }
                Some(("containers", count)) => settings.containers = number(count, 1, 200)?,
                Some(("policies", count)) => settings.policies = number(count, 0, workload::APPS)?,
                Some(("mode", names)) => settings.modes = choose(names, &MODES)?,
                Some(("only", names)) => {
                    settings.measurements = choose(names, &settings.measurements)?
                }
                Some(("seconds", count)) => settings.seconds = number(count, 1, 3600)?,
                Some(("write", _)) => settings.writes = true,
                _ => bail!("unknown argument `{argument}`; the Makefile lists the variables"),
            }
        }
        Ok(settings)
    }
}

fn choose(names: &str, known: &[&'static str]) -> Result<Vec<&'static str>> {
    let find = |name| {
        let found = known.iter().copied().find(|known| *known == name);
        found.with_context(|| format!("there is no `{name}`; there are {}", known.join(", ")))
    };
    names.split(',').map(find).collect()
}

/// Starts a runtime whose one worker thread is in `netns`. Dropping it ends its tasks.
fn runtime_in(netns: &Netns) -> Result<Runtime> {
    netns.run(|| {
        Ok(Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?)
    })
}

fn measure(fabric: &Fabric, settings: &Settings, column: &mut Column) -> Result<()> {
    let mut cluster = Cluster::new(fabric, settings, column.hosts, column.mode == KUBERNETES)?;
    println!(
        "  the router is process {}, in {}",
        cluster.router.running()?.pid(),
        fabric.home().display()
    );
    measurements::heap(&cluster, column)?;
    if let Some(bytes) = cluster.listed_bytes {
        column.record(table::Row::ApiBytes, bytes as f64 / 1e6);
    }
    for (name, measurement) in MEASUREMENTS {
        if settings.measurements.contains(&name) {
            println!("  {name}");
            measurement(&mut cluster, column).context(name)?;
        }
    }
    Ok(())
}

fn main() -> Result<()> {
    scenario::clean_up_when_interrupted(|| {})?;
    let settings = Settings::parse(std::env::args().skip(1))?;
    let mut failures = Vec::new();
    let mut tables = Vec::new();
    let mut recorded = recorded::Recorded::read()?;
    for mode in &settings.modes {
        let mut columns = Vec::new();
        for hosts in &settings.hosts {
            println!("{mode}, {hosts} hosts");
            let mut column = Column::new(mode, *hosts);
            if let Err(error) = scenario(|fabric| measure(fabric, &settings, &mut column)) {
                failures.push(format!("{mode}, {hosts} hosts: {error:#}"));
            }
            columns.push(column);
        }
        println!(
            "\n{mode}, {} containers a host, {} policies\n",
            settings.containers, settings.policies
        );
        table::print(&columns);
        for column in &columns {
            if settings.writes {
                recorded.write(column)?;
            } else {
                failures.extend(recorded.regressions(column));
            }
        }
        tables.push(columns);
    }
    if let Some(path) = &settings.plot {
        let svg = plot::draw(&tables, &settings)?;
        std::fs::write(path, svg).with_context(|| format!("cannot write {}", path.display()))?;
        println!("The plot is in {}.", path.display());
    }
    ensure!(
        failures.is_empty(),
        "the benchmark has failed:\n{}",
        failures.join("\n")
    );
    Ok(())
}

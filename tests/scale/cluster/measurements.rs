//! The measurements. Each fills some rows of one column.

use std::collections::VecDeque;
use std::net::{SocketAddrV4, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use weft_mac::MacAddr;
use weft_testbed::{Host, deadline};

use crate::cluster::{BACKEND, Cluster, TIMEOUT};
use crate::crowd::Remote;
use crate::meter::Meter;
use crate::table::{Column, Row};
use crate::traffic;
use crate::workload::{APPS, CLIENT, PORT, Replica, UNSELECTED};

type Measurement = fn(&mut Cluster<'_>, &mut Column) -> Result<()>;

/// In the order in which they run: the last two leave hosts cut off.
pub(crate) const MEASUREMENTS: [(&str, Measurement); 10] = [
    ("change", |cluster, column| change(cluster, column)),
    ("backend", |cluster, column| backend(cluster, column)),
    ("start", |cluster, column| start(cluster, column)),
    ("sparse", |cluster, column| traffic::sparse(cluster, column)),
    ("rest", |cluster, column| rest(cluster, column)),
    ("churn", |cluster, column| churn(cluster, column)),
    ("latency", |cluster, column| latency(cluster, column)),
    ("restart", traffic::restart),
    ("failover", failover),
    ("dead", |cluster, column| traffic::dead(cluster, column)),
];

const SECOND: Duration = Duration::from_secs(1);
const SECONDS_A_DAY: f64 = 86_400.0;
const CHANGES_A_SECOND: u32 = 20;
/// How often a local container starts under churn.
const SAMPLE_INTERVAL: Duration = SECOND;
/// Longer than the router's housekeeping interval.
const REST: Duration = Duration::from_secs(32);
const VIPS: usize = 50;

pub(crate) fn heap(cluster: &Cluster<'_>, column: &mut Column) -> Result<()> {
    column.record(
        Row::RouterHeap,
        Meter::new([cluster.router.running()?]).heap()?,
    );
    if let Some(sidecar) = &cluster.sidecar {
        column.record(Row::SidecarHeap, Meter::new([sidecar]).heap()?);
    }
    Ok(())
}

/// Starts and stops containers on the scripted hosts in turn. Host 0 is left to [`time_to_kernel`].
struct Turnover {
    running: VecDeque<Remote>,
    /// With this many running, starts and stops alternate.
    limit: usize,
    started: u32,
}

impl Turnover {
    /// Enough that a start and its stop do not cancel each other out in one batch.
    const FEW: usize = 15;

    fn new(limit: usize) -> Self {
        Self {
            running: VecDeque::new(),
            limit,
            started: 0,
        }
    }

    /// Makes [`CHANGES_A_SECOND`] steps until `end`.
    fn run(&mut self, cluster: &Cluster<'_>, end: Instant) -> Result<()> {
        repeat(SECOND / CHANGES_A_SECOND, end, || {
            // The factor is coprime to `APPS`, so even a short run has applications of all kinds.
            self.step(cluster, self.started * 137 % APPS);
            Ok(())
        })
    }

    fn stop_all(self, cluster: &Cluster<'_>) {
        for container in &self.running {
            cluster.crowd.stop(container);
        }
    }

    fn step(&mut self, cluster: &Cluster<'_>, app: u32) {
        if self.running.len() < self.limit {
            self.started += 1;
            self.running.push_back(
                cluster
                    .crowd
                    .start(1 + self.started % (cluster.hosts - 1), app),
            );
        } else if let Some(oldest) = self.running.pop_front() {
            cluster.crowd.stop(&oldest);
        }
    }
}

/// Starts a client elsewhere, and returns the seconds until the FDB has it and the policy of a
/// local server admits it.
fn time_to_kernel(cluster: &Cluster<'_>) -> Result<f64> {
    static FLOWS: AtomicU16 = AtomicU16::new(1024);
    let server = &cluster.containers[0].container;
    let to = SocketAddrV4::new(server.address(), PORT);
    let socket = server.netns().run(|| Ok(UdpSocket::bind(to)?))?;
    socket.set_read_timeout(Some(Duration::from_millis(20)))?;
    let client = cluster.crowd.next_container(0);
    let is_admitted = || {
        let from = SocketAddrV4::new(client, FLOWS.fetch_add(1, Ordering::Relaxed));
        cluster.crowd.sleeve(0).send(from, to)?;
        anyhow::Ok(socket.recv(&mut [0]).is_ok())
    };
    let is_in_fdb = || {
        let mut bridge = Command::new("bridge");
        bridge.args([
            "fdb",
            "get",
            &MacAddr::from_ip(client).to_string(),
            "br",
            "weft",
        ]);
        anyhow::Ok(
            cluster
                .router
                .netns()
                .execute(&mut bridge, "", TIMEOUT)?
                .code
                == 0,
        )
    };
    let is_unknown = || Ok(!is_in_fdb()? && (cluster.settings.policies == 0 || !is_admitted()?));
    ensure!(
        is_unknown()?,
        "the kernel admits {client} before it has started"
    );
    let container = cluster.crowd.start(0, CLIENT);
    let took = deadline::until_true("a start reaches the kernel", TIMEOUT, || {
        Ok(is_in_fdb()? && is_admitted()?)
    })?;
    cluster.crowd.stop(&container);
    deadline::until_true("a stop reaches the kernel", TIMEOUT, is_unknown)?;
    Ok(took.as_secs_f64())
}

/// Returns the milliseconds of CPU time for a start or a stop of this application elsewhere.
fn cost_of_change(cluster: &Cluster<'_>, app: u32) -> Result<f64> {
    let mut turnover = Turnover::new(Turnover::FEW);
    let cost = cluster.meter()?.cost(20, || {
        turnover.step(cluster, app);
        Ok(())
    });
    turnover.stop_all(cluster);
    cost
}

fn backend(cluster: &Cluster<'_>, column: &mut Column) -> Result<()> {
    // Only kube-proxy knows the pods of a service.
    if cluster.sidecar.is_some() {
        return Ok(());
    }
    let vip = format!("10.99.0.99:{PORT}");
    let backends = format!("{}:{PORT}", Replica::new(CLIENT).names()[0]);
    cluster.router.expect(&["publish", &vip, &backends])?;
    column.record(Row::BackendChange, cost_of_change(cluster, CLIENT)?);
    cluster
        .router
        .expect(&["publish", "--remove", &vip])
        .map(drop)
}

fn change(cluster: &Cluster<'_>, column: &mut Column) -> Result<()> {
    column.record(Row::Change, cost_of_change(cluster, UNSELECTED)?);
    column.record(Row::SelectedChange, cost_of_change(cluster, CLIENT)?);
    // A router that ignored the changes would be cheap too.
    time_to_kernel(cluster).map(drop)
}

fn start(cluster: &Cluster<'_>, column: &mut Column) -> Result<()> {
    traffic::start(cluster, column)?;
    let mut started = Vec::new();
    let cost = cluster.meter()?.cost(1, || {
        cluster.start(0).map(|container| started.push(container))
    })?;
    column.record(Row::Start, cost);
    started
        .iter()
        .try_for_each(|container| cluster.stop(container))
}

fn rest(cluster: &Cluster<'_>, column: &mut Column) -> Result<()> {
    let meter = cluster.meter()?;
    ensure!(
        meter.written()? > 0.0,
        "writes are not counted; set TMPDIR to a directory on a disk"
    );
    meter.wait_for_rest()?;
    let observe = || {
        let before = meter.written()?;
        let sent = traffic::sent(cluster)?;
        let load = meter.load(REST);
        anyhow::Ok((
            load,
            traffic::sent(cluster)? - sent,
            meter.written()? - before,
        ))
    };
    // The first period may include the deferred write of an earlier change.
    let (load, sent, written) = match observe()? {
        (.., written) if written > 0.0 => observe()?,
        first => first,
    };
    column.record(Row::RestCpu, 100.0 * load);
    column.record(Row::RestBytes, sent / 1e3 / REST.as_secs_f64());
    column.record(
        Row::RestWrites,
        written * SECONDS_A_DAY / REST.as_secs_f64(),
    );
    Ok(())
}

/// Calls `work` at a fixed rate from now until `end`.
fn repeat(interval: Duration, end: Instant, mut work: impl FnMut() -> Result<()>) -> Result<()> {
    let mut due = deadline::now();
    while deadline::now() < end {
        work()?;
        due += interval;
        deadline::pause(due.min(end).saturating_duration_since(deadline::now()));
    }
    Ok(())
}

/// Starts containers on the other hosts, and on this one none.
fn churn(cluster: &Cluster<'_>, column: &mut Column) -> Result<()> {
    let duration = SECOND * cluster.settings.seconds;
    let mut processes = vec![(Row::RouterCpu, cluster.router.running()?)];
    processes.extend(
        cluster
            .sidecar
            .iter()
            .map(|sidecar| (Row::SidecarCpu, sidecar)),
    );
    let used: Vec<_> = processes
        .iter()
        .map(|(_, process)| process.cpu_time())
        .collect::<Result<_>>()?;
    let lost = cluster.crowd.sessions_lost();
    let written = cluster.meter()?.written()?;
    let sent = traffic::sent(cluster)?;
    // Every scripted host has at least 50 free addresses.
    let mut turnover = Turnover::new(50 * (cluster.hosts as usize - 1));
    turnover.run(cluster, deadline::now() + duration)?;
    for ((row, process), before) in processes.into_iter().zip(used) {
        column.record(
            row,
            100.0 * (process.cpu_time()? - before).div_duration_f64(duration),
        );
    }
    column.record(
        Row::SessionsLost,
        (cluster.crowd.sessions_lost() - lost).into(),
    );
    column.record(
        Row::ChurnWrites,
        (cluster.meter()?.written()? - written) / duration.as_secs_f64(),
    );
    column.record(
        Row::ChurnBytes,
        (traffic::sent(cluster)? - sent) / 1e3 / duration.as_secs_f64(),
    );
    // A router that fell behind would be cheap too.
    column.record(Row::Lag, time_to_kernel(cluster)?);
    heap(cluster, column)?;
    turnover.stop_all(cluster);
    cluster.meter()?.wait_for_rest()
}

/// Times local starts and remote changes, while containers come and go on the other hosts.
fn latency(cluster: &Cluster<'_>, column: &mut Column) -> Result<()> {
    let end = deadline::now() + SECOND * cluster.settings.seconds;
    let lost = cluster.crowd.sessions_lost();
    std::thread::scope(|scope| {
        scope.spawn(|| Turnover::new(Turnover::FEW).run(cluster, end));
        repeat(SAMPLE_INTERVAL, end, || {
            let container = cluster.start(0)?;
            column.record(Row::Attach, container.took.as_secs_f64());
            column.record(Row::Lag, time_to_kernel(cluster)?);
            cluster.stop(&container)?;
            heap(cluster, column)
        })
    })?;
    column.record(
        Row::SessionsLost,
        (cluster.crowd.sessions_lost() - lost).into(),
    );
    Ok(())
}

/// The second router owns all VIPs and loses power. The measured one has the only other backend, so
/// it takes over.
fn failover(cluster: &mut Cluster<'_>, column: &mut Column) -> Result<()> {
    let (mut owner, _backend) = cluster.add_router()?;
    let owned = |host: &Host| {
        anyhow::Ok(
            host.netns()
                .ip("-4 -o address show dev eth0")?
                .lines()
                .count()
                - 1,
        )
    };
    let backend = format!("{BACKEND}:{PORT}");
    let vips: Vec<_> = (0..VIPS)
        .map(|index| format!("10.99.0.{}:{PORT}", 100 + index))
        .collect();
    // Each call waits while the LAN is probed for its address.
    let publish = |vip: &String| owner.expect(&["publish", vip, &backend]).map(drop);
    std::thread::scope(|scope| {
        let threads: Vec<_> = vips
            .chunks(5)
            .map(|vips| scope.spawn(|| vips.iter().try_for_each(publish)))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a command does not panic"))
    })?;
    deadline::until_true("one host owns all VIPs", TIMEOUT, || {
        Ok(owned(&owner)? == VIPS)
    })?;
    let mut standby = cluster.fabric.container("standby")?;
    cluster
        .router
        .attach_with(&mut standby, &["--name", BACKEND])?;
    cluster.standby = Some(standby);
    cluster.crowd.vote();
    // A router extends its timeouts for ten seconds after many sessions have begun.
    deadline::pause(10 * SECOND);
    cluster.meter()?.wait_for_rest()?;
    ensure!(
        owned(&cluster.router)? == 0,
        "VIPs have moved while their owner was up"
    );
    let began = deadline::now();
    cluster.fabric.set_port(&owner, 0, "down")?;
    owner.freeze()?;
    deadline::until_true("the VIPs move", TIMEOUT, || {
        Ok(owned(&cluster.router)? == VIPS)
    })?;
    column.record(Row::Failover, began.elapsed().as_secs_f64());
    Ok(())
}

//! Polls a router's `/healthz` as a kubelet does, and measures its resource use meanwhile.

use std::fmt;
use std::fs::read_to_string;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::{Host, deadline};

const INTERVAL: Duration = Duration::from_millis(30);
/// A hard timeout for a reply, however busy the machine is.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The worst values seen on any router.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Worst {
    /// Its peak resident memory, in bytes.
    pub(crate) memory: u64,
    /// The response time, minus the time that the router or the client waited for a CPU.
    pub(crate) silent: Duration,
    /// The CPU time that its control loop used before replying.
    pub(crate) busy: Duration,
}

impl Worst {
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            memory: self.memory.max(other.memory),
            silent: self.silent.max(other.silent),
            busy: self.busy.max(other.busy),
        }
    }
}

impl fmt::Display for Worst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (silent, busy) = (self.silent.as_millis(), self.busy.as_millis());
        write!(
            f,
            "{} MB, silent for {silent} ms, busy for {busy} ms",
            self.memory / 1_000_000
        )
    }
}

/// Watches all routers while `work` runs.
pub(crate) fn during(hosts: &[Host], work: impl FnOnce() -> Result<()>) -> Result<Worst> {
    let done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watchers: Vec<_> = hosts
            .iter()
            .map(|host| scope.spawn(move || host.netns().run(|| watch(host, done))))
            .collect();
        let worked = work();
        done.store(true, Ordering::Relaxed);
        let mut worst = Worst::default();
        for watcher in watchers {
            worst = worst.max(watcher.join().expect("a watcher does not panic")?);
        }
        worked.map(|()| worst)
    })
}

fn watch(host: &Host, done: &AtomicBool) -> Result<Worst> {
    let (pid, mut worst) = (host.running()?.pid().to_string(), Worst::default());
    loop {
        let is_last = done.load(Ordering::Relaxed);
        worst = worst.max(
            measure(&pid)
                .with_context(|| format!("the router of {} does not answer", host.name()))?,
        );
        if is_last {
            return Ok(worst);
        }
        deadline::pause(INTERVAL);
    }
}

fn measure(pid: &str) -> Result<Worst> {
    let ((_, own_wait), (ran, waited)) = (times("thread-self")?, times(pid)?);
    let begin = deadline::now();
    ask()?;
    let took = begin.elapsed();
    let ((ran_after, waited_after), (_, own_wait_after)) = (times(pid)?, times("thread-self")?);
    let busy = (ran_after - ran).min(took);
    let silent = took
        .saturating_sub((waited_after - waited) + (own_wait_after - own_wait))
        .max(busy);
    let status = read_to_string(format!("/proc/{pid}/status"))?;
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    Ok(Worst {
        memory: peak.context("it has ended")?.trim().parse::<u64>()? * 1024,
        silent,
        busy,
    })
}

fn ask() -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, 6782).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    ensure!(
        answer.starts_with("HTTP/1.1 200"),
        "/healthz says {answer:?}"
    );
    Ok(())
}

/// Returns how long a thread has run, and how long it has waited for a CPU.
fn times(thread: &str) -> Result<(Duration, Duration)> {
    let text = read_to_string(format!("/proc/{thread}/schedstat"))?;
    let mut times = text
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .map(Duration::from_nanos);
    times
        .next()
        .zip(times.next())
        .context("the kernel keeps no scheduler statistics")
}

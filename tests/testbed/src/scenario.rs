//! Setup and teardown for a test: creates an underlay, prints the logs on failure, and cleans up.

use std::panic::resume_unwind;
use std::sync::{Once, PoisonError, RwLock};

use anyhow::{Result, ensure};
use nix::sys::signal::{SigSet, Signal};

use crate::fabric::{self, Fabric};
use crate::netns;

/// Held for reading by tests that share the machine, for writing by those that need all of it.
static MACHINE: RwLock<()> = RwLock::new(());
static SWEPT: Once = Once::new();

/// Runs `body` on a fresh underlay, in parallel with other scenarios.
///
/// # Errors
/// What `body` returns, after the routers' logs have been printed.
pub fn scenario(body: impl FnOnce(&Fabric) -> Result<()>) -> Result<()> {
    let _shared = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
    run_with_logs(body)
}

/// Runs `body` while no other scenario of this test binary runs. For tests that saturate the CPUs,
/// or whose routers must not be starved.
///
/// # Errors
/// What `body` returns, after the routers' logs have been printed.
pub fn scenario_alone(body: impl FnOnce(&Fabric) -> Result<()>) -> Result<()> {
    let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    run_with_logs(body)
}

/// Like [`scenario_alone`], for several bodies that need little CPU. They run concurrently, each on
/// its own underlay.
///
/// # Errors
/// The error of the first body that fails.
pub fn scenarios_alone(bodies: &[fn(&Fabric) -> Result<()>]) -> Result<()> {
    let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    std::thread::scope(|scope| {
        let threads: Vec<_> = bodies
            .iter()
            .map(|body| scope.spawn(|| run_with_logs(*body)))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Runs `body` on a fresh underlay without printing logs. For benchmarks.
///
/// # Errors
/// What `body` returns.
pub fn run(body: impl FnOnce(&Fabric) -> Result<()>) -> Result<()> {
    set_up()?;
    body(&Fabric::new()?)
}

/// Cleans up on SIGINT, SIGTERM or SIGHUP, when no destructor runs. For benchmarks.
///
/// A thread waits for the signal, removes this process's namespaces and directories, calls `more`,
/// and exits. Child processes die with their parent.
///
/// # Errors
/// When the signals cannot be blocked.
pub fn clean_up_when_interrupted(more: impl FnOnce() + Send + 'static) -> Result<()> {
    let signals: SigSet = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]
        .into_iter()
        .collect();
    signals.thread_block()?;
    std::thread::spawn(move || {
        if signals.wait().is_ok() {
            netns::sweep_own();
            fabric::sweep_own();
            more();
            std::process::exit(130);
        }
    });
    Ok(())
}

fn set_up() -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "real namespaces need root, or `unshare -Urnm`: see tests/scripts/as-root.sh"
    );
    SWEPT.call_once(|| {
        netns::sweep();
        fabric::sweep();
    });
    Ok(())
}

fn run_with_logs(body: impl FnOnce(&Fabric) -> Result<()>) -> Result<()> {
    set_up()?;
    let fabric = Fabric::new()?;
    let printed = PrintLogs { fabric: &fabric };
    body(&fabric).inspect_err(|_| printed.print())
}

/// Prints the logs if a scenario panics.
struct PrintLogs<'a> {
    fabric: &'a Fabric,
}

impl PrintLogs<'_> {
    fn print(&self) {
        println!("{}", self.fabric.logs());
    }
}

impl Drop for PrintLogs<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print();
        }
    }
}

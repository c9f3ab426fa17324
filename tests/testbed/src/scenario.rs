//! The frame around every test: a clean stage before, the logs when it fails, nothing left after.
//!
//! A time that is measured beside nine other tests can be wrong without any fault of the router. So a scenario that fails with
//! [`TooSlow`] is played once more, alone and with the same limits. No other failure gets a second attempt.

use std::io::Write as _;
use std::panic::resume_unwind;
use std::sync::{Once, PoisonError, RwLock};

use anyhow::{Result, ensure};
use nix::sys::signal::{SigSet, Signal};

use crate::deadline::TooSlow;
use crate::fabric::{self, Fabric};
use crate::netns;

/// Held for reading by tests that share the machine, for writing by those that measure time.
static MACHINE: RwLock<()> = RwLock::new(());
static SWEPT: Once = Once::new();

/// Plays `body` on a fresh underlay; other scenarios may run beside it.
///
/// # Errors
/// What `body` returns, after the routers' logs have been printed.
pub fn scenario(mut body: impl FnMut(&Fabric) -> Result<()>) -> Result<()> {
    let shared = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
    let result = play(&mut body);
    drop(shared);
    repeat_if_too_slow(result, body)
}

/// Plays `body` with no other scenario of this test file beside it: for what is measured in milliseconds.
///
/// # Errors
/// What `body` returns, after the routers' logs have been printed.
pub fn scenario_alone(mut body: impl FnMut(&Fabric) -> Result<()>) -> Result<()> {
    let result = play_alone(&mut body);
    repeat_if_too_slow(result, body)
}

/// As [`scenario_alone`] for several bodies that need little processor time: they play at once, each on its own underlay.
///
/// # Errors
/// What the first of those returns that fail.
pub fn scenarios_alone(bodies: &[fn(&Fabric) -> Result<()>]) -> Result<()> {
    let alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    let results: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = bodies.iter().map(|body| scope.spawn(|| play(*body))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    drop(alone);
    results.into_iter().zip(bodies).try_for_each(|(result, body)| repeat_if_too_slow(result, body))
}

/// Plays `body` once for a program that is no test: without printing logs.
///
/// # Errors
/// What `body` returns.
pub fn perform(body: impl FnOnce(&Fabric) -> Result<()>) -> Result<()> {
    stand_on_clean_ground()?;
    body(&Fabric::new()?)
}

/// For programs that are no tests: an end by signal runs no destructor, so a thread waits for it and removes everything that this
/// process has made; then `more` removes the rest. Child processes end with us.
///
/// # Errors
/// When the signals cannot be blocked.
pub fn clean_up_when_interrupted(more: impl FnOnce() + Send + 'static) -> Result<()> {
    let signals: SigSet = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().collect();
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

fn stand_on_clean_ground() -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "real namespaces need root, or `unshare -Urnm`: see tests/as-root.sh"
    );
    SWEPT.call_once(|| {
        netns::sweep();
        fabric::sweep();
    });
    Ok(())
}

/// Plays `body` again if its first `result` is that something took too long.
fn repeat_if_too_slow(result: Result<()>, body: impl FnMut(&Fabric) -> Result<()>) -> Result<()> {
    match result {
        Err(error) if error.is::<TooSlow>() => {
            // Unlike `eprintln!`, this is shown for a test that passes, too.
            let test = std::thread::current();
            writeln!(
                std::io::stderr(),
                "\n{} is measured again, alone: {error:#}",
                test.name().unwrap_or("a test")
            )?;
            play_alone(body)
        }
        result => result,
    }
}

fn play_alone(body: impl FnMut(&Fabric) -> Result<()>) -> Result<()> {
    let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    play(body)
}

fn play(body: impl FnOnce(&Fabric) -> Result<()>) -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "real namespaces need root, or `unshare -Urnm`: use `make test`"
    );
    SWEPT.call_once(netns::sweep);
    let fabric = Fabric::new()?;
    let printed = PrintLogs { fabric: &fabric };
    let result = body(&fabric);
    if result.is_err() {
        printed.print();
    }
    result
}

/// Prints the logs of a scenario that ends by a failed assertion.
struct PrintLogs<'a> {
    fabric: &'a Fabric,
}

impl PrintLogs<'_> {
    #[expect(clippy::print_stdout, reason = "the output of a failed test is read by people")]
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

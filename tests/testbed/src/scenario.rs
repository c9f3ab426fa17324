//! The frame around every test: a clean stage before, the logs when it fails, nothing left after.
//!
//! A time that is measured beside nine other tests can be wrong without any fault of the router. So a scenario in which nothing
//! has failed but an [`ensure_in_time!`](crate::ensure_in_time) is played once more, alone and with the same limits.

use std::cell::RefCell;
use std::io::Write as _;
use std::panic::resume_unwind;
use std::sync::{Once, PoisonError, RwLock};

use anyhow::{Result, bail, ensure};
use nix::sys::signal::{SigSet, Signal};

use crate::fabric::{self, Fabric};
use crate::netns;

/// Held for reading by tests that share the machine, for writing by those that measure time.
static MACHINE: RwLock<()> = RwLock::new(());
static SWEPT: Once = Once::new();

thread_local! {
    /// What has taken too long in the scenario that this thread plays; `None` if it plays none.
    static TOO_SLOW: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// As `anyhow::ensure!`, for a condition that compares a measured time with its limit and says nothing else. If it does not hold, the
/// scenario still goes on to its end, so that all other checks are made.
#[macro_export]
macro_rules! ensure_in_time {
    ($condition:expr, $($message:tt)+) => {
        let is_in_time: bool = $condition;
        if !is_in_time {
            $crate::scenario::note_too_slow(format!($($message)+))?;
        }
    };
}

/// Notes that something has taken too long, for [`ensure_in_time!`](crate::ensure_in_time).
///
/// # Errors
/// When this thread plays no scenario, so that nobody would read the note.
pub fn note_too_slow(what: String) -> Result<()> {
    TOO_SLOW.with_borrow_mut(|notes| {
        let Some(notes) = notes else { bail!(what) };
        notes.push(what);
        Ok(())
    })
}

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

/// Plays `body` again if something has taken too long in its `first` play, and nothing else was wrong.
fn repeat_if_too_slow(first: Result<Vec<String>>, body: impl FnMut(&Fabric) -> Result<()>) -> Result<()> {
    let too_slow = first?.join("; ");
    if too_slow.is_empty() {
        return Ok(());
    }
    // Unlike `eprintln!`, this is shown for a test that passes, too.
    let test = std::thread::current();
    writeln!(
        std::io::stderr(),
        "\n{} is measured again, alone: {too_slow}",
        test.name().unwrap_or("a test")
    )?;
    let too_slow = play_alone(body)?.join("; ");
    ensure!(too_slow.is_empty(), "too slow for the second time: {too_slow}");
    Ok(())
}

fn play_alone(body: impl FnMut(&Fabric) -> Result<()>) -> Result<Vec<String>> {
    let _alone = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    play(body)
}

/// Plays `body` once, and returns what has taken too long in it.
fn play(body: impl FnOnce(&Fabric) -> Result<()>) -> Result<Vec<String>> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "real namespaces need root, or `unshare -Urnm`: use `make test`"
    );
    SWEPT.call_once(netns::sweep);
    let fabric = Fabric::new()?;
    let printed = PrintLogs { fabric: &fabric };
    TOO_SLOW.set(Some(Vec::new()));
    let result = body(&fabric);
    let too_slow = TOO_SLOW.take().unwrap_or_default();
    if result.is_err() || !too_slow.is_empty() {
        printed.print();
    }
    result.map(|()| too_slow)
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

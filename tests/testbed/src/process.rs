//! A daemon in a namespace that logs to a file and is killed on drop.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::netns::Netns;
use crate::{command, deadline, sys};

/// A child process that outlives neither this value nor the test run.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
    /// The thread that spawned the child. It must stay alive, because the kernel kills the child
    /// when it exits.
    keeper: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Process {
    /// Starts `program` inside `netns` with both outputs appended to `log`.
    ///
    /// # Errors
    /// When the log cannot be opened or the program cannot be started.
    pub fn start(netns: &Netns, mut program: Command, log: &Path) -> Result<Self> {
        let what = command::describe(&program);
        let out = File::options()
            .create(true)
            .append(true)
            .open(log)
            .context("cannot open the log")?;
        program
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out);
        sys::die_with_parent(&mut program);
        let (stay, told_to_go) = mpsc::channel::<()>();
        let (born, birth) = mpsc::channel();
        let inside = netns.clone();
        let keeper = std::thread::spawn(move || {
            let child = inside.enter().and_then(|()| Ok(program.spawn()?));
            drop(inside);
            if born.send(child).is_ok() {
                let _ = told_to_go.recv();
            }
        });
        let child = birth
            .recv()
            .context("the keeper ended")?
            .with_context(|| format!("cannot start: {what}"))?;
        Ok(Self {
            child,
            log: log.to_path_buf(),
            keeper: Some((stay, keeper)),
        })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The file that holds everything it wrote.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Sends a signal, unless the process has already ended.
    ///
    /// # Errors
    /// When it has ended, or the kernel refuses.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            return Err(anyhow!("it has already ended: {status}"));
        }
        let pid = i32::try_from(self.child.id())?;
        kill(Pid::from_raw(pid), signal).context("cannot send the signal")
    }

    /// The exit code, once it has ended.
    ///
    /// # Errors
    /// When `waitpid` fails.
    pub fn ended(&mut self) -> Result<Option<i32>> {
        Ok(self.child.try_wait()?.map(command::exit_code))
    }

    /// Waits for the process to exit and returns its exit code.
    ///
    /// # Errors
    /// When it is still running after `limit`.
    pub fn wait(&mut self, limit: Duration) -> Result<i32> {
        deadline::until("the process ends", limit, || self.ended()).map(|(code, _)| code)
    }

    /// Kills the process with SIGKILL and reaps it.
    pub fn kill(&mut self) {
        command::end(&mut self.child);
    }

    /// CPU time used so far, user and system.
    ///
    /// # Errors
    /// When it has ended.
    pub fn cpu_time(&self) -> Result<Duration> {
        cpu_time_in(&self.pid().to_string(), OWN_TIMES)
    }

    /// Counts its file descriptors, apart from the flow cache's links, which follow the peers.
    ///
    /// # Errors
    /// When it has ended.
    pub fn descriptors(&self) -> Result<usize> {
        let all = std::fs::read_dir(format!("/proc/{}/fd", self.pid()))?;
        let targets = all.flatten().flat_map(|one| std::fs::read_link(one.path()));
        Ok(targets
            .filter(|to| !to.ends_with("anon_inode:bpf_link"))
            .count())
    }

    /// Resident memory, in bytes.
    ///
    /// # Errors
    /// When it has ended.
    pub fn resident_bytes(&self) -> Result<u64> {
        self.memory("VmRSS:")
    }

    /// The part of [`Self::resident_bytes`] that no file backs: the heap and the stacks.
    ///
    /// # Errors
    /// When the process has ended.
    pub fn anonymous_bytes(&self) -> Result<u64> {
        self.memory("RssAnon:")
    }

    fn memory(&self, field: &str) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .with_context(|| format!("no {field} it has ended"))?;
        let kib: u64 = line
            .split_whitespace()
            .next()
            .with_context(|| format!("{field} is empty"))?
            .parse()?;
        Ok(kib * 1024)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if let Some((stay, keeper)) = self.keeper.take() {
            drop(stay);
            let _ = keeper.join();
        }
    }
}

/// Where the user and the system time are in `/proc/PID/stat`, counted from the end of the command
/// name: those of the process, and those of the children that it has waited for.
const OWN_TIMES: usize = 11;
const CHILDREN_TIMES: usize = 13;

/// CPU time of all commands that this process has run to their end, user and system.
///
/// # Errors
/// When `/proc` cannot be read.
pub fn cpu_time_of_commands() -> Result<Duration> {
    cpu_time_in("self", CHILDREN_TIMES)
}

fn cpu_time_in(process: &str, first_field: usize) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The command name may contain spaces.
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let mut ticks = after_name
        .split_whitespace()
        .skip(first_field)
        .map(str::parse::<f64>);
    let (Some(Ok(user)), Some(Ok(system))) = (ticks.next(), ticks.next()) else {
        return Err(anyhow!("cannot read /proc/{process}/stat: {stat}"));
    };
    Ok(Duration::from_secs_f64(
        (user + system) / sys::clock_ticks(),
    ))
}

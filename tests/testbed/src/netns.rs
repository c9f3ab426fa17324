//! Network namespaces that are deleted on drop.
//!
//! A thread unshares a new namespace and bind-mounts it under `/run/netns`, where `ip netns` and
//! `weft attach NAME` look. The name includes the pid of this process, so parallel runs never
//! collide and [`sweep`] can recognise the leftovers of a killed run.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use crate::command::{self, Outcome};

/// Where named namespaces live.
const HOME: &str = "/run/netns";
/// Where `ip netns exec` looks for files of a named namespace.
const SETTINGS: &str = "/etc/netns";
/// The name prefix of the harness's namespaces.
const PREFIX: &str = "weftt";

static SERIAL: AtomicU32 = AtomicU32::new(0);

/// Sysctls for every new namespace. It would otherwise inherit this machine's values, which Docker
/// or Kubernetes may have changed.
const KERNEL_SETTINGS: [(&str, &str); 4] = [
    ("ipv4/ip_forward", "0"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
    ("ipv6/conf/all/forwarding", "0"),
];

/// A shared handle to a namespace. Dropping the last handle deletes it.
#[derive(Debug, Clone)]
pub struct Netns(Arc<Owned>);

#[derive(Debug)]
struct Owned {
    name: String,
}

impl Netns {
    /// Creates a namespace with nothing in it but a loopback that is up.
    ///
    /// # Errors
    /// When this process may not create namespaces.
    pub fn create(role: &str) -> Result<Self> {
        let netns = Self::named(role)?;
        let path = netns.path();
        std::thread::spawn(move || -> Result<()> {
            unshare(CloneFlags::CLONE_NEWNET)
                .context("cannot leave the network namespace: root is needed")?;
            for (setting, value) in KERNEL_SETTINGS {
                std::fs::write(format!("/proc/sys/net/{setting}"), value).context(setting)?;
            }
            let none: Option<&str> = None;
            mount(
                Some("/proc/thread-self/ns/net"),
                &path,
                none,
                MsFlags::MS_BIND,
                none,
            )
            .with_context(|| format!("cannot mount {}", path.display()))
        })
        .join()
        .map_err(|_| anyhow!("the thread that makes a namespace panicked"))??;
        netns.ip("link set dev lo up")?;
        Ok(netns)
    }

    /// Gives a name to the namespace of a process, such as a Docker container.
    ///
    /// # Errors
    /// When the process has ended.
    pub fn of_process(role: &str, pid: u32) -> Result<Self> {
        Self::of_file(role, Path::new(&format!("/proc/{pid}/ns/net")))
    }

    /// Gives a name to the namespace that a file refers to.
    pub(crate) fn of_file(role: &str, file: &Path) -> Result<Self> {
        let netns = Self::named(role)?;
        let none: Option<&str> = None;
        mount(Some(file), &netns.path(), none, MsFlags::MS_BIND, none)
            .with_context(|| format!("cannot mount the namespace {}", file.display()))?;
        Ok(netns)
    }

    /// Creates the file on which a namespace is then mounted.
    fn named(role: &str) -> Result<Self> {
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}{}-{serial}-{role}", std::process::id());
        prepare_home().context("cannot prepare /run/netns")?;
        let path = Path::new(HOME).join(&name);
        File::create(&path).with_context(|| format!("cannot make {}", path.display()))?;
        Ok(Self(Arc::new(Owned { name })))
    }

    /// The name under `/run/netns`.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The path under `/run/netns`.
    pub fn path(&self) -> PathBuf {
        Path::new(HOME).join(&self.0.name)
    }

    /// Runs `work` inside the namespace, on a thread of its own, and waits for it.
    ///
    /// # Errors
    /// When the namespace cannot be entered, or what `work` returns.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                self.enter()?;
                work()
            });
            inside
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs `work` inside the namespace, on a thread of its own, in the background.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> JoinHandle<Result<T>> {
        let netns = self.clone();
        std::thread::spawn(move || {
            netns.enter()?;
            work()
        })
    }

    /// Moves the calling thread into the namespace.
    pub(crate) fn enter(&self) -> Result<()> {
        let file =
            File::open(self.path()).with_context(|| format!("no namespace {}", self.name()))?;
        setns(file, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("cannot enter {}", self.name()))
    }

    /// Runs `ip` in this namespace with space-separated arguments, and returns its output.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn ip(&self, words: &str) -> Result<String> {
        let mut ip = Command::new("ip");
        ip.args(["-n", self.name()]).args(words.split_whitespace());
        command::run(&mut ip, "", Duration::from_secs(10))?.success(&format!("ip {words}"))
    }

    /// Deletes the dynamic ARP and NDP entries.
    ///
    /// # Errors
    /// When `ip` keeps failing.
    pub fn flush_neighbours(&self) -> Result<()> {
        // `ip` fails if an entry that it has listed disappears before it is deleted. The kernel's
        // garbage collection removes entries, and so does a router that announces a container.
        let flush = || self.ip("neighbour flush all");
        flush().or_else(|_| flush()).or_else(|_| flush()).map(drop)
    }

    /// Runs a program inside the namespace.
    ///
    /// # Errors
    /// When it cannot be started or does not end within `limit`.
    pub fn execute(&self, program: &mut Command, input: &str, limit: Duration) -> Result<Outcome> {
        self.run(|| command::run(program, input, limit))
    }

    /// The nftables ruleset, without the elements of dynamic sets.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn filters(&self) -> Result<String> {
        let mut nft = Command::new("nft");
        let rules = self.execute(nft.args(["list", "ruleset"]), "", Duration::from_secs(10))?;
        Ok(without_dynamic_elements(&rules.success("nft list")?))
    }

    /// Links, addresses, routes and rules as text, without timers and counters. Two snapshots are
    /// equal if nothing was reconfigured between them.
    ///
    /// # Errors
    /// When `ip` or `nft` fails.
    pub fn snapshot(&self) -> Result<String> {
        let rules = self.filters()?;
        let all = [
            self.ip("-d -o link")?,
            self.ip("-o addr")?,
            self.ip("route")?,
            self.ip("rule")?,
            rules,
        ]
        .concat();
        Ok(without_volatile_values(&all))
    }
}

/// Removes the elements of dynamic sets, which the kernel adds and expires as traffic passes.
fn without_dynamic_elements(rules: &str) -> String {
    let (mut kept, mut dynamic, mut skipping) = (String::new(), false, false);
    for line in rules.lines() {
        match line.trim_start() {
            set if set.starts_with("set ") => dynamic = false,
            flags if flags.starts_with("flags ") => dynamic = flags.contains("dynamic"),
            elements if elements.starts_with("elements = ") => skipping = dynamic,
            _ => {}
        }
        if !skipping {
            kept.push_str(line);
            kept.push('\n');
        }
        skipping &= !line.ends_with('}');
    }
    kept
}

/// Removes volatile values: bridge timers, rule counters and the IPv6 `tentative` flag.
fn without_volatile_values(text: &str) -> String {
    let mut kept = String::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        while let Some(word) = words.next() {
            let counted = matches!(word, "packets" | "bytes");
            if counted || word.ends_with("_timer") {
                words.next();
            } else if word != "tentative" {
                kept.push_str(word);
                kept.push(' ');
            }
        }
        kept.push('\n');
    }
    kept
}

/// Makes `/run/netns` a shared mount, as the first `ip netns add` on a machine does. If another
/// process did that later, its mount would hide our namespaces.
fn prepare_home() -> Result<()> {
    std::fs::create_dir_all(HOME)?;
    let none: Option<&str> = None;
    let share = || mount(none, HOME, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none);
    // iproute2 takes the same lock.
    let home = File::open(HOME)?;
    home.lock()?;
    if share().is_err() {
        mount(
            Some(HOME),
            HOME,
            none,
            MsFlags::MS_BIND | MsFlags::MS_REC,
            none,
        )?;
        share()?;
    }
    Ok(())
}

impl Drop for Owned {
    fn drop(&mut self) {
        remove(&Path::new(HOME).join(&self.name));
    }
}

/// Deletes one name under `/run/netns`, and the files that `weft attach` has made for it; the
/// namespace ends when the last process in it does.
fn remove(path: &Path) {
    if let Some(name) = path.file_name() {
        let _ = std::fs::remove_dir_all(Path::new(SETTINGS).join(name));
    }
    let _ = umount2(path, MntFlags::MNT_DETACH);
    let _ = std::fs::remove_file(path);
}

/// Removes the harness's namespaces whose test process has exited.
pub fn sweep() {
    each_of_ours(|path, pid| {
        if !Path::new("/proc").join(pid.to_string()).exists() {
            remove(path);
        }
    });
}

/// Removes the namespaces of the current process. For exit on a signal, when no destructor runs.
pub fn sweep_own() {
    each_of_ours(|path, pid| {
        if pid == std::process::id() {
            remove(path);
        }
    });
}

fn each_of_ours(mut visit: impl FnMut(&Path, u32)) {
    let Ok(entries) = std::fs::read_dir(HOME) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next()?.parse().ok());
        if let Some(pid) = pid {
            visit(&entry.path(), pid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_elements_of_dynamic_sets_are_left_out() {
        let rules = "set a {\n type ifname\n flags dynamic,timeout\n elements = { \"x\" expires \
                     1s,\n  \"y\" expires 2s }\n\
                     }\n\
                     set b {\n type ifname\n elements = { \"z\" }\n\
                     }\n";
        let kept = without_dynamic_elements(rules);
        assert!(
            !kept.contains("expires") && kept.contains("\"z\"") && kept.contains("set a"),
            "{kept}"
        );
    }
}

//! Enters the network namespaces of containers, and brings them into their desired state.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sched::{CloneFlags, setns};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};
use tokio::time::Instant;

use super::further;
use super::resolver::{self, Resolvers};
use crate::inspected::Sandbox;
use crate::sandboxes::Setup;

/// How long the namespace of a starting container is awaited. `reconcile` sets up a later one.
const APPEAR_TIMEOUT: Duration = Duration::from_secs(60);
/// The shortest and the longest pause between two looks for it.
const LOOK_INTERVAL: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(10)];
/// How long a failure must last to be reported. A container that has just stopped causes one.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// An open network namespace.
pub(super) struct Netns(File);

impl Netns {
    /// Opens the first of these paths that is a namespace. Docker creates an empty file before it
    /// mounts one there.
    pub(super) fn open(paths: &[PathBuf]) -> Option<Self> {
        let is_namespace =
            |file: &File| fstatfs(file).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC);
        let mut files = paths.iter().filter_map(|path| File::open(path).ok());
        files.find(is_namespace).map(Self)
    }

    /// Waits for a namespace while it `is_wanted`.
    pub(super) fn wait(paths: &[PathBuf], is_wanted: impl Fn() -> bool) -> Option<Self> {
        let start = Instant::now();
        while start.elapsed() < APPEAR_TIMEOUT && is_wanted() {
            if let Some(netns) = Self::open(paths) {
                return Some(netns);
            }
            // A start that is slow so far also leaves more time before the container runs.
            let [shortest, longest] = LOOK_INTERVAL;
            #[expect(
                clippy::disallowed_methods,
                reason = "a mount in another mount namespace causes no event"
            )]
            thread::sleep((start.elapsed() / 200).clamp(shortest, longest));
        }
        None
    }

    /// Whether Docker has configured an interface whose subnet has this address.
    pub(super) fn has_subnet_of(&self, address: IpNet) -> Result<bool> {
        self.within(|| {
            let mut interfaces = getifaddrs()?;
            Ok(interfaces.any(|one| {
                let own = one.address.and_then(|own| Some(own.as_sockaddr_in()?.ip()));
                own.is_some_and(|own| address.contains(&std::net::IpAddr::V4(own)))
                    && !further::is_ours(&one.interface_name)
            }))
        })
    }

    fn has_address(&self, address: IpNet) -> Result<bool> {
        self.within(|| {
            let mut all = getifaddrs()?.filter_map(|one| one.address);
            Ok(all.any(|own| {
                own.as_sockaddr_in()
                    .is_some_and(|own| address.addr() == own.ip())
            }))
        })
    }

    /// Sets it up. The resolver goes first, because the container may be about to start.
    pub(super) fn apply(&self, setup: &Setup, resolvers: &Resolvers) -> Result<()> {
        let redirected = match &setup.resolver {
            Some(resolver) => self.within(|| resolvers.apply(resolver)),
            None => Ok(()),
        };
        for link in &setup.links {
            further::move_in(link, &self.0)?;
            self.within(|| further::configure(link))?;
        }
        redirected
    }

    fn inode(&self) -> Result<u64> {
        Ok(self.0.metadata()?.ino())
    }

    /// Runs `work` on a thread in this namespace.
    pub(super) fn within<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        thread::scope(|scope| {
            let entered = || {
                setns(&self.0, CloneFlags::CLONE_NEWNET)
                    .context("cannot enter the container's namespace")?;
                work()
            };
            let ended = thread::Builder::new()
                .name("sandbox".to_owned())
                .spawn_scoped(scope, entered)?;
            ended
                .join()
                .unwrap_or_else(|_| Err(anyhow!("the thread in a container's namespace panicked")))
        })
    }
}

/// Returns the paths of the sandbox that Docker calls `key`: in the plugin's mount namespace, and
/// in that of Docker's process.
pub(super) fn paths(key: &str, docker: Option<i32>) -> Vec<PathBuf> {
    // The link from /var/run to /run would lead back into the plugin's namespace.
    let direct = match Path::new(key).strip_prefix("/var/run") {
        Ok(rest) => format!("/run/{}", rest.display()),
        Err(_) => key.to_owned(),
    };
    let of_docker = docker.map(|pid| format!("/proc/{pid}/root{direct}").into());
    [key.into()].into_iter().chain(of_docker).collect()
}

/// What has been set up in the running containers.
#[derive(Default)]
pub(super) struct Configured {
    /// By the paths of the sandbox. One that is missing may have been set up by an earlier run of
    /// the plugin, or for its start.
    done: BTreeMap<[PathBuf; 2], Done>,
    /// Since when, and why, a sandbox cannot be set up, by [`Sandbox::id`].
    failed: BTreeMap<String, (Instant, String)>,
}

struct Done {
    setup: Setup,
    inode: u64,
}

impl Configured {
    /// Sets up the sandboxes that differ. The next call retries a failure.
    pub(super) fn update(&mut self, desired: Vec<(Sandbox, Setup)>, resolvers: &Resolvers) {
        let mut before = std::mem::take(self);
        for (sandbox, setup) in desired {
            let done = before.done.remove(&sandbox.paths);
            let result = match done {
                Some(done) if done.setup == setup => Ok(done),
                _ => apply(&sandbox, setup, resolvers),
            };
            match result {
                Ok(done) => {
                    self.done.insert(sandbox.paths, done);
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::debug!(id = sandbox.id, error, "cannot set up a container");
                    let known = before.failed.remove(&sandbox.id);
                    let since = known.map_or_else(Instant::now, |(since, _)| since);
                    self.failed.insert(sandbox.id, (since, error));
                }
            }
        }
        for (paths, done) in before.done {
            if let Err(error) = restore(&paths, &done) {
                let error = format!("{error:#}");
                tracing::warn!(error, "cannot give a container Docker's resolver back");
            }
        }
    }

    /// Returns the failures that have lasted.
    pub(super) fn failures(&self) -> BTreeMap<String, String> {
        let all = self.failed.iter();
        all.filter(|(_, (since, _))| since.elapsed() >= REPORT_AFTER)
            .map(|(id, (_, error))| (id.clone(), error.clone()))
            .collect()
    }
}

fn apply(sandbox: &Sandbox, setup: Setup, resolvers: &Resolvers) -> Result<Done> {
    let [key, _] = &sandbox.paths;
    let netns = Netns::open(&sandbox.paths)
        .with_context(|| format!("cannot open the namespace {}", key.display()))?;
    // The ID of the container's process may have passed to another.
    let mut is_same = false;
    for address in sandbox.links.iter().flat_map(|link| link.addresses.first()) {
        is_same = is_same || netns.has_address(*address)?;
    }
    ensure!(is_same, "the container has none of its addresses");
    netns.apply(&setup, resolvers)?;
    let inode = netns.inode()?;
    Ok(Done { setup, inode })
}

/// Ends the confinement of a container that has left its last Weft network, if it still runs.
fn restore(paths: &[PathBuf], done: &Done) -> Result<()> {
    match Netns::open(paths) {
        Some(netns) if netns.inode()? == done.inode => netns.within(resolver::release),
        _ => Ok(()),
    }
}

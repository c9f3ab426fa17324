//! Removes what outlives containerd: shims, pod processes, mounts and cgroups. Only objects that
//! carry the test's name prefix are touched.

use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The name prefix of the harness's directories and cgroups. The pid follows it.
const PREFIX: &str = "weftt";
const CGROUPS: &str = "/sys/fs/cgroup";

/// Cleans up after one containerd. `home` identifies its shims and mounts, `cgroup` its processes.
pub(crate) fn remove(home: &Path, cgroup: &str) {
    // Kill the shims first, or they would report the exits to a containerd that is gone.
    end_shims(|words| words.contains(&*home.to_string_lossy()));
    for dir in controllers() {
        remove_cgroup(&dir.join(cgroup.trim_start_matches('/')));
    }
    unmount_below(home);
}

/// Cleans up after test processes that have exited.
pub(super) fn sweep() {
    let dead = |name: &str| {
        let pid = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        pid.is_some_and(|pid| !Path::new("/proc").join(pid.to_string()).exists())
    };
    end_shims(|words| words.split('/').any(dead));
    for dir in controllers() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            if dead(&entry.file_name().to_string_lossy()) {
                remove_cgroup(&entry.path());
            }
        }
    }
    let temp = std::env::temp_dir();
    for entry in std::fs::read_dir(&temp).into_iter().flatten().flatten() {
        if dead(&entry.file_name().to_string_lossy()) {
            unmount_below(&entry.path());
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// The root of every cgroup v1 hierarchy, and of cgroup v2.
fn controllers() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(CGROUPS).into_iter().flatten().flatten();
    let dirs = entries
        .map(|entry| entry.path())
        .filter(|path| path.join("cgroup.procs").exists());
    dirs.chain([PathBuf::from(CGROUPS)]).collect()
}

/// Kills the shims whose command line satisfies `ours`.
fn end_shims(ours: impl Fn(&str) -> bool) {
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let words = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let words = String::from_utf8_lossy(&words);
        if words
            .split('\0')
            .next()
            .is_some_and(|program| program.contains("containerd-shim"))
            && ours(&words)
        {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Ends every process in a cgroup and those below it, then removes them.
fn remove_cgroup(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_cgroup(&entry.path());
        }
    }
    // A killed process leaves its cgroup a moment later.
    for _ in 0..50 {
        let pids = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines().filter_map(|line| line.parse().ok()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        if std::fs::remove_dir(dir).is_ok() || !dir.exists() {
            return;
        }
        crate::deadline::pause(std::time::Duration::from_millis(20));
    }
}

/// Unmounts everything under a directory, innermost first.
fn unmount_below(home: &Path) {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut below: Vec<&Path> = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(Path::new)
        .filter(|path| path.starts_with(home))
        .collect();
    below.sort();
    for path in below.into_iter().rev() {
        let _ = umount2(path, MntFlags::MNT_DETACH);
    }
}

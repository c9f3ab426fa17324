//! A host's `/etc/nftables.conf`, and what an administrator and `nftables.service` do with it.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use regex::Regex;
use weft_tests::traffic::Background;
use weft_tests::{Host, Netns, deadline, kernel};

const LIMIT: Duration = Duration::from_secs(20);

pub(crate) struct Ruleset {
    netns: Netns,
    file: PathBuf,
}

impl Ruleset {
    /// Gives the routers of a host a file of their own. If `is_old`, they take the kernel for Linux
    /// 6.1, and lock no table.
    pub(super) fn of(host: &mut Host, is_old: bool) -> Result<Self> {
        let file = host.state_dir().with_file_name("nftables.conf");
        std::fs::File::options()
            .create(true)
            .append(true)
            .open(&file)?;
        let mut mount = "mount --bind \"$0\" /etc/nftables.conf".to_owned();
        if is_old {
            mount += " && echo 6.1.0 >\"$0.release\" && mount --bind \"$0.release\" \
                      /proc/sys/kernel/osrelease";
        }
        mount += " && exec \"$@\"";
        host.set_under(&[
            "unshare",
            "--mount",
            "sh",
            "-c",
            &mount,
            &file.to_string_lossy(),
        ]);
        Ok(Self {
            netns: host.netns().clone(),
            file,
        })
    }

    pub(super) fn save(&self) -> Result<()> {
        Ok(std::fs::write(&self.file, self.list()?)?)
    }

    pub(super) fn erase(&self) -> Result<()> {
        Ok(std::fs::write(&self.file, "")?)
    }

    /// Waits until the router has noticed a saved copy. The kernel refuses to replace a table that
    /// it still owns.
    pub(super) fn wait_released(&self) -> Result<()> {
        let is_released = || Ok(self.saved()?.is_empty() || !self.list()?.contains("flags owner"));
        deadline::until_true("the router owns no table", LIMIT, is_released).map(drop)
    }

    pub(super) fn reload(&self) -> Result<()> {
        load(&self.netns, &format!("flush ruleset\n{}", self.saved()?))
    }

    /// Flushes the ruleset several times a second, until the result is finished.
    pub(super) fn keep_flushing(&self) -> Background<()> {
        let netns = self.netns.clone();
        Background::start(|stop| {
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    load(&netns, "flush ruleset\n")?;
                    deadline::pause(Duration::from_millis(70));
                }
                Ok(())
            })
        })
    }

    pub(super) fn boot(&self) -> Result<()> {
        let saved = self.saved()?;
        if saved.is_empty() {
            Ok(())
        } else {
            load(&self.netns, &for_boot(saved)?)
        }
    }

    /// Loads the current rules where no interface exists yet, as at boot.
    pub(crate) fn try_elsewhere(&self) -> Result<()> {
        load(&Netns::create("booted")?, &for_boot(self.list()?)?)
    }

    fn list(&self) -> Result<String> {
        self.netns
            .execute(Command::new("nft").args(["list", "ruleset"]), "", LIMIT)?
            .success("nft list")
    }

    fn saved(&self) -> Result<String> {
        Ok(std::fs::read_to_string(&self.file)?)
    }
}

fn load(netns: &Netns, rules: &str) -> Result<()> {
    kernel::nft(netns, rules)
        .map(drop)
        .context("the saved ruleset does not load")
}

/// Leaves out a documented gap: Linux before 6.16 refuses the table of native routing until its
/// devices exist.
fn for_boot(rules: String) -> Result<String> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let version = release
        .split(['.', '-'])
        .map_while(|number| number.parse::<u32>().ok());
    if version.ge([6, 16]) {
        return Ok(rules);
    }
    Ok(Regex::new(r"(?ms)^table netdev .*?^\}")?
        .replace_all(&rules, "")
        .into_owned())
}

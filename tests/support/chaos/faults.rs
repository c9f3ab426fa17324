//! Carries out the steps of a schedule.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use weft_api::Request;

use super::cluster::{Cluster, Files, Machine};
use super::schedule::{Disk, Schedule, Step};
use crate::wan::{Impairment, Scope};
use crate::{Wan, deadline, kernel};

/// The site behind NAT.
const WEST: u8 = 1;

impl Cluster<'_> {
    /// Runs a schedule. A step that takes long delays the later ones, and shortens none.
    pub(super) fn run_schedule(&self, schedule: &Schedule) -> Result<()> {
        let mut previous = std::time::Duration::ZERO;
        for (at, step) in &schedule.steps {
            deadline::pause(*at - std::mem::replace(&mut previous, *at));
            self.ledger().note_step(step);
            self.step(step).with_context(|| format!("{step:?}"))?;
        }
        Ok(())
    }

    fn step(&self, step: &Step) -> Result<()> {
        let wan = || self.wan.as_ref().context("there are no sites");
        match *step {
            Step::Drop(ref pairs) => pairs
                .iter()
                .try_for_each(|(from, to)| self.block(*from, *to)),
            Step::Lose(lost) => {
                wan().map(|wan| wan.disturb(Scope::Site(WEST), Impairment::losing(lost)))
            }
            Step::Heal => {
                self.wan.iter().for_each(Wan::repair);
                self.fabric.heal()
            }
            Step::RestartNat => wan()?.restart_nat(WEST),
            Step::RenumberNat => wan()?.move_public_address(WEST),
            Step::Freeze(machine) => self.signal(machine, Signal::SIGSTOP),
            Step::Thaw(machine) => self.signal(machine, Signal::SIGCONT),
            Step::Kill {
                machine,
                reboots,
                disk,
            } => self.crash(machine, reboots, disk),
            Step::Launch(machine) => self.launch(machine),
            Step::AbortStart { machine, percent } => self.abort_start(machine, percent),
            Step::Misconfigure(machine, mistake) => self.misconfigure(machine, mistake),
            Step::BootAlone(machine) => self.boot_alone(machine),
            Step::Die(machine) => {
                self.crash(machine, true, Disk::Intact)?;
                let mut machine = self.exclusive(machine);
                machine.is_member = false;
                self.forget(&machine);
                self.lost().insert(machine.peer.clone());
                self.fabric
                    .set_port(&machine.host, self.setup.site(machine.number), "down")
            }
            Step::Remove(machine) => {
                // The router may refuse during a fault. Whatever remains is left to the operator.
                let _ = self.remove_lost(machine);
                Ok(())
            }
            Step::Reset(machine) => self.reset(machine),
        }
    }

    pub(super) fn block(&self, from: usize, to: usize) -> Result<()> {
        if self.setup.site(from) == self.setup.site(to) {
            return self
                .fabric
                .block_one_way(&self.machine(from).host, &self.machine(to).host);
        }
        if let Some(wan) = self
            .wan
            .as_ref()
            .filter(|_| self.setup.is_gateway(from) && self.setup.is_gateway(to))
        {
            wan.disturb(
                Scope::Towards(wan.public_address(&self.machine(to).host)),
                Impairment::cut(),
            );
        }
        Ok(())
    }

    /// Signals a router without waiting for the clients' calls to it.
    fn signal(&self, machine: usize, signal: Signal) -> Result<()> {
        let pid = self.machine(machine).host.running()?.pid();
        Ok(kill(Pid::from_raw(pid.try_into()?), signal)?)
    }

    pub(super) fn crash(&self, number: usize, reboots: bool, disk: Disk) -> Result<()> {
        self.lose_witness(number);
        self.signal(number, Signal::SIGKILL)?;
        let mut machine = self.exclusive(number);
        let code = machine
            .host
            .process()?
            .wait(std::time::Duration::from_secs(30))?;
        if code != 128 + Signal::SIGKILL as i32 {
            bail!("the router of host{number} had ended by itself, with {code}");
        }
        if reboots {
            self.reboot(&mut machine)?;
        }
        let directory = machine.host.state_dir();
        let mut files = read(&directory)?;
        let backup = machine.backup().take();
        match (disk, backup) {
            (Disk::Intact, backup) | (Disk::Restored, backup @ None) => {
                *machine.backup() = backup.or(Some(files));
                return Ok(());
            }
            (Disk::Restored, Some(backup)) => files = backup,
            (Disk::Damaged, _) => files.retain(|name, _| name == "identity"),
            (Disk::Wiped, _) => {
                files.clear();
                self.lost().insert(machine.peer.clone());
            }
        }
        self.forget(&machine);
        let mut ledger = self.ledger();
        let now = ledger.now();
        ledger.state_losses.push((now, number));
        // The last copy of a tombstone may be lost, and an older state may bring its peer back.
        self.lost().extend(ledger.left.drain(..));
        drop(ledger);
        drop(machine);
        self.find_witnesses(number);
        fs::remove_dir_all(&directory)?;
        write(&directory, &files)
    }

    fn reboot(&self, machine: &mut Machine) -> Result<()> {
        self.abandon_containers(machine);
        let netns = machine.host.netns();
        for link in kernel::links(netns)?
            .into_keys()
            .filter(|link| link.starts_with("weft") || link.starts_with("wv"))
        {
            // A veth may have gone with its other end.
            let _ = netns.ip(&format!("link del dev {link}"));
        }
        kernel::nft(netns, "flush ruleset")?;
        self.boot(machine)
    }

    /// Records that a machine has lost what it had saved, and with it perhaps its bridge address.
    fn forget(&self, machine: &Machine) {
        let bridge = machine.tenants().bridge.take();
        let mut ledger = self.ledger();
        bridge.into_iter().for_each(|lease| ledger.end(lease));
        let now = ledger.now();
        ledger.forgot.insert(machine.number, now);
    }

    /// Runs `weft reset`. It may be refused while peers are down, and the router then only
    /// restarts.
    fn reset(&self, number: usize) -> Result<()> {
        self.lose_witness(number);
        let mut machine = self.exclusive(number);
        let containers = std::mem::take(&mut machine.tenants().containers);
        containers
            .iter()
            .for_each(|container| self.ledger().end(container.lease));
        self.forget(&machine);
        *machine.backup() = None;
        let outcome = machine.host.weft(&["reset", "--yes"])?;
        self.ledger()
            .note(&format!("host{number}: reset: {outcome:?}"));
        self.ledger()
            .left
            .extend((outcome.code == 0).then(|| machine.peer.clone()));
        machine.host.kill()?;
        containers
            .into_iter()
            .for_each(|container| self.discard(&machine, container, false));
        drop(machine);
        self.launch(number)
    }

    /// Removes the peers that are gone for good, if this router knows them.
    fn remove_lost(&self, number: usize) -> Result<()> {
        let status = self.machine(number).status()?;
        let known = status
            .peers
            .iter()
            .map(|peer| &peer.name)
            .chain(status.ipam.owners.iter().map(|owner| &owner.peer));
        let mut lost = self.lost().clone();
        let known: Vec<&String> = known.collect();
        lost.retain(|name| known.contains(&name));
        for name in lost {
            let result = self.machine(number).call(&Request::PeerRemove {
                name: name.clone(),
                force: false,
                may_return: false,
            });
            self.note(&self.machine(number), &format!("removes {name}"), &result);
            result?;
        }
        Ok(())
    }
}

pub(super) fn read(directory: &Path) -> Result<Files> {
    let file = |entry: std::io::Result<fs::DirEntry>| {
        let entry = entry?;
        Ok((entry.file_name(), fs::read(entry.path())?))
    };
    fs::read_dir(directory)?.map(file).collect()
}

fn write(directory: &Path, files: &Files) -> Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
    fs::DirBuilder::new().mode(0o700).create(directory)?;
    for (name, bytes) in files {
        fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(directory.join(name))?
            .write_all(bytes)?;
    }
    Ok(())
}

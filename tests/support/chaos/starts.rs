//! Starts that go wrong: the router is killed before it answers, its config is wrong, or no peer is
//! there.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use super::clients::{Interface, Tenant, weft};
use super::cluster::{Cluster, MACHINES, Machine};
use super::faults::read;
use super::schedule::{Disk, Mistake};
use crate::deadline;
use crate::traffic::{reaches, wait_reaches};

/// The name of the containers that accept no connection, and of the policy that says so.
pub(super) const GUARDED: &str = "guarded";
/// An egress VIP in the first site, for a name that no container has.
pub(super) const VIP: [&str; 2] = ["nobody", "10.99.0.200"];
/// The names of the containers that a host is tested with. No policy drops pings to the first.
const PROBES: [&str; 2] = ["name0", GUARDED];
/// How often a wrong config is tried, as by a service manager that does not give up.
const REFUSALS: usize = 3;
const WRONG_ID: &str = "6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e";
/// How long a machine gets for a probe. Its peers may be down, or have no address to spare.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT: Duration = Duration::from_secs(30);

impl Cluster<'_> {
    /// Gives all routers a VIP, and the policy that a host must still enforce when it boots alone.
    /// No client changes them.
    ///
    /// # Errors
    /// When they do not arrive.
    pub fn guard(&self) -> Result<()> {
        let spec = json!({"podSelector": {"matchLabels": {"name": GUARDED}}});
        self.apply(&self.machine(0), GUARDED, &spec)?;
        weft(&self.machine(0), &["egress", VIP[0], VIP[1]])?;
        self.wait_for(super::Check::Kept)
    }

    /// Launches a router, and kills it after this percentage of the time that its last start took.
    pub(super) fn abort_start(&self, number: usize, percent: u32) -> Result<()> {
        let words = self.arguments(number, self.id.as_deref());
        let mut machine = self.exclusive(number);
        machine.spawn(&words)?;
        deadline::pause(machine.start_took * percent / 100);
        let router = machine.host.process()?;
        router.signal(Signal::SIGKILL)?;
        let code = router.wait(EXIT)?;
        ensure!(
            code == 128 + Signal::SIGKILL as i32,
            "the router had ended by itself, with {code}"
        );
        Ok(())
    }

    /// Launches a router with a wrong config. It must name the mistake, exit with 2, and leave its
    /// state as it was.
    pub(super) fn misconfigure(&self, number: usize, mistake: Mistake) -> Result<()> {
        let id = if mistake == Mistake::ClusterId {
            Some(WRONG_ID)
        } else {
            self.id.as_deref()
        };
        let mut words = self.arguments(number, id);
        let mut machine = self.exclusive(number);
        let secret = machine.host.secret();
        let named = match mistake {
            Mistake::ClusterId => WRONG_ID,
            Mistake::NoSecret => {
                machine.host.unset_secret();
                "secret"
            }
            Mistake::MissingSecretFile => {
                machine.host.unset_secret();
                words.push(format!(
                    "--secret-file={}",
                    self.fabric.home().join("mistyped").display()
                ));
                "mistyped"
            }
        };
        let before = read(&machine.host.state_dir())?;
        for _ in 0..REFUSALS {
            let logged = machine.host.log()?.len();
            machine.spawn(&words)?;
            let code = machine.host.process()?.wait(EXIT)?;
            let said = machine.host.log()?.split_off(logged);
            ensure!(
                code == 2 && said.contains(named),
                "the router has ended with {code}: {said}"
            );
            let after = read(&machine.host.state_dir())?;
            let changed = before
                .keys()
                .chain(after.keys())
                .find(|name| before.get(*name) != after.get(*name));
            ensure!(
                changed.is_none(),
                "the refused start has changed {changed:?}"
            );
        }
        machine.host.set_secret(&secret);
        Ok(())
    }

    /// Cuts a machine off from all others, and reboots it. If it could attach two containers just
    /// before, it has policies and addresses, so it must attach two again and enforce its policies
    /// between them.
    pub(super) fn boot_alone(&self, number: usize) -> Result<()> {
        self.exclusive(number).is_reserved = true;
        let began = self.ledger().now();
        let is_able = self.attaches_probes(&self.machine(number));
        for other in (0..MACHINES).filter(|other| *other != number) {
            self.block(number, other)?;
            self.block(other, number)?;
        }
        self.crash(number, true, Disk::Intact)?;
        self.launch(number)?;
        // If a probe's address was a duplicate, the other container still has it.
        if is_able && !self.ledger().has_duplicate_since(number, began) {
            self.check_alone(&self.machine(number))?;
            self.ledger().boots_alone += 1;
        }
        self.exclusive(number).is_reserved = false;
        Ok(())
    }

    /// Whether a machine attaches the probes. The range may be full, so as many of its containers
    /// end first.
    fn attaches_probes(&self, machine: &Machine) -> bool {
        self.end_newest(machine, PROBES.len());
        let attaches = |name| {
            matches!(
                self.try_start(machine, Interface::Cli, name, &[]),
                Ok(Some(_))
            )
        };
        PROBES
            .into_iter()
            .all(|name| deadline::happens_within(PROBE_TIMEOUT, || attaches(name)))
    }

    fn check_alone(&self, machine: &Machine) -> Result<()> {
        let [open, guarded] =
            PROBES.map(|name| self.start_named(machine, Interface::Cli, name, &[]));
        let (open, open_address) = open?;
        let (guarded, guarded_address) = guarded?;
        wait_reaches(&guarded, open_address, Duration::from_secs(2))
            .context("its containers cannot talk")?;
        ensure!(
            !reaches(&open, guarded_address)?,
            "the saved policies are not in force"
        );
        self.end_newest(machine, PROBES.len());
        Ok(())
    }

    fn end_newest(&self, machine: &Machine, count: usize) {
        let mut tenants = machine.tenants();
        let first = tenants.containers.len().saturating_sub(count);
        let newest: Vec<Tenant> = tenants.containers.split_off(first);
        drop(tenants);
        for tenant in newest {
            self.ledger().end(tenant.lease);
            self.discard(machine, tenant, true);
        }
    }
}

//! What must hold when the faults have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ipnet::Ipv4Net;
use weft_api::{Request, Response};

use super::causes;
use super::clients::{POLICIES, POLICY_MARK, weft};
use super::cluster::{Cluster, MACHINES, Machine, RANGE};
use super::starts::{GUARDED, VIP};
use crate::host::address_in;
use crate::timing::Mode;
use crate::traffic::unanswered_addresses;
use crate::{Netns, deadline, kernel};

/// The time from contact between two hosts to the end of a duplicate.
const SETTLE: Duration = Duration::from_secs(5);
/// The time for any other check to hold.
const CONVERGE: Duration = Duration::from_secs(20);
/// For this long, a router keeps the entries that its previous run has left for peers that it does
/// not know.
const INHERITED: Duration = Duration::from_secs(62);

/// A property of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// No address was given out while it was in use, unless state was lost and the two hosts were
    /// out of contact.
    Unique,
    /// No address is connected twice.
    Settled,
    /// No router has panicked, and every address is connected unless an older lease has won it.
    Alive,
    /// Every router is ready and reports no problem.
    Healthy,
    /// Every container and every bridge reaches all others.
    Ping,
    /// All routers agree on the owners of all addresses, and these are members.
    Ring,
    /// All routers know the same endpoints, with the names that were set last.
    Names,
    /// All routers have the same policies, and none that was replaced.
    Policies,
    /// Every router has the policy and the VIP of [`Cluster::guard`], and the VIP has an owner.
    Kept,
    /// Exactly the unused addresses can be allocated.
    Leak,
    /// After [`Cluster::clear`], no kernel has a link, an FDB entry, a neighbour or a rule of what
    /// is gone.
    Kernel,
}

/// A lease that has not ended, and the interface that should have its address.
struct Holder {
    lease: usize,
    address: Ipv4Addr,
    host: String,
    netns: Netns,
    interface: &'static str,
    /// The name that the routers must know.
    name: Option<String>,
}

impl Holder {
    fn is_connected(&self) -> bool {
        let shown = self
            .netns
            .ip(&format!("addr show dev {}", self.interface))
            .unwrap_or_default();
        shown.contains(&format!("inet {}/", self.address)) && shown.contains("LOWER_UP")
    }
}

impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} of {} on {}",
            self.address,
            self.netns.name(),
            self.host
        )
    }
}

fn range() -> Ipv4Net {
    RANGE.parse().expect("this is a network")
}

impl Cluster<'_> {
    /// Lets the operator heal this many faults, and runs all checks.
    pub(super) fn verify(&self, faults: usize) -> Result<()> {
        self.ledger().note("all faults have ended");
        self.check(Check::Unique)?;
        self.wait_for_contact()?;
        self.wait_for(Check::Settled)?;
        self.members()
            .try_for_each(|machine| self.find_bridge(&machine))?;
        self.wait_for(Check::Alive)?;
        let losers = self
            .holders()
            .iter()
            .filter(|holder| !holder.is_connected())
            .count();
        self.ledger().losers = losers;
        self.make_room();
        self.operate(faults)?;
        self.expose_all()?;
        for check in [
            Check::Policies,
            Check::Kept,
            Check::Ring,
            Check::Healthy,
            Check::Alive,
            Check::Ping,
            Check::Names,
            Check::Leak,
        ] {
            self.wait_for(check)?;
        }
        self.check(Check::Unique)?;
        self.clear()?;
        if Mode::current() == Mode::Timed {
            // Otherwise, the FDB of a router that has restarted lately is not checked.
            let restarted = self.members().filter_map(|machine| machine.restarted).max();
            let wait = restarted
                .map(|restarted| (restarted + INHERITED).saturating_sub(self.ledger().now()));
            deadline::pause(wait.unwrap_or_default());
        }
        self.wait_for(Check::Kernel)
    }

    /// Waits until a check holds.
    ///
    /// # Errors
    /// On timeout, with the last violation.
    pub fn wait_for(&self, check: Check) -> Result<()> {
        let limit = if check == Check::Settled {
            SETTLE
        } else {
            CONVERGE
        };
        let (_, took) = deadline::until("a check holds", limit, || self.check(check).map(Some))?;
        self.ledger()
            .note(&format!("{check:?} holds after {took:?}"));
        Ok(())
    }

    /// Runs a check once.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self, check: Check) -> Result<()> {
        let result = match check {
            Check::Unique => self.check_unique(),
            Check::Settled => self.check_settled(),
            Check::Alive => self.check_alive(),
            Check::Healthy => self.check_healthy(),
            Check::Ping => self.check_ping(),
            Check::Ring => self.check_ring(),
            Check::Names => self.check_names(),
            Check::Policies => self.check_policies(),
            Check::Kept => self.members().try_for_each(|machine| check_kept(&machine)),
            Check::Leak => self.check_leak(),
            Check::Kernel => {
                self.members()
                    .try_for_each(|machine| self.find_bridge(&machine))?;
                self.members()
                    .try_for_each(|machine| self.check_kernel(&machine))
            }
        };
        result.with_context(|| format!("the check {check:?} fails"))
    }

    /// Exposes every host. Until then, the clients cannot know which bridges have addresses.
    ///
    /// # Errors
    /// When a bridge gets no address in time.
    pub fn expose_all(&self) -> Result<()> {
        self.make_room();
        for machine in self.members() {
            deadline::until("a host is exposed", CONVERGE, || {
                self.expose(&machine).map(Some)
            })?;
        }
        Ok(())
    }

    /// Ends containers until the range has an address for every bridge. It is the clients who have
    /// filled it.
    fn make_room(&self) {
        while self.holders().len() + MACHINES > range().hosts().count() {
            let Some(machine) = self
                .members()
                .max_by_key(|machine| machine.tenants().containers.len())
            else {
                break;
            };
            let Some(tenant) = machine.tenants().containers.pop() else {
                break;
            };
            self.ledger().end(tenant.lease);
            self.discard(&machine, tenant, true);
        }
    }

    /// Removes all containers, policies and the VIP, and hides the hosts.
    ///
    /// # Errors
    /// When a router refuses.
    pub fn clear(&self) -> Result<()> {
        let first = self.members().next().context("there is no member")?;
        weft(&first, &["egress", "--remove", VIP[0]])?;
        for machine in self.members() {
            let tenants = std::mem::take(&mut machine.tenants().containers);
            for tenant in tenants {
                self.ledger().end(tenant.lease);
                let is_orderly = tenant.lease % 2 == 0;
                self.discard(&machine, tenant, is_orderly);
            }
            deadline::until("a host is hidden", CONVERGE, || {
                self.hide(&machine).map(Some)
            })?;
        }
        policies(&first)?
            .keys()
            .try_for_each(|name| self.write_policy(&first, name, None))
    }

    fn holders(&self) -> Vec<Holder> {
        let mut holders = Vec::new();
        for machine in self.members() {
            let (tenants, ledger) = (machine.tenants(), self.ledger());
            let holder = |lease: usize,
                          netns: &Netns,
                          interface,
                          name: Option<&(String, Duration)>| Holder {
                lease,
                address: ledger.leases[lease].address,
                host: machine.host.name().to_owned(),
                netns: netns.clone(),
                interface,
                name: name
                    .filter(|(_, asked)| ledger.remembers(machine.number, *asked))
                    .map(|(name, _)| name.clone()),
            };
            let containers = tenants.containers.iter();
            holders
                .extend(containers.map(|one| {
                    holder(one.lease, one.container.netns(), "eth0", one.name.as_ref())
                }));
            holders.extend(
                tenants
                    .bridge
                    .map(|lease| holder(lease, machine.host.netns(), "weft", None)),
            );
        }
        holders
    }

    /// The view that all members have in common.
    fn agreed<T: PartialEq + Debug>(&self, view: impl Fn(&Machine) -> Result<T>) -> Result<T> {
        let mut members = self.members();
        let first = members.next().context("there is no member")?;
        let common = view(&first)?;
        for machine in members {
            let own = view(&machine)?;
            ensure!(
                own == common,
                "host{} has {own:?}, but host{} has {common:?}",
                machine.number,
                first.number
            );
        }
        Ok(common)
    }

    fn check_unique(&self) -> Result<()> {
        causes::trace(&self.ledger(), self.setup).map(drop)
    }

    fn check_settled(&self) -> Result<()> {
        let holders = self.holders();
        for (at, one) in holders.iter().enumerate() {
            for other in holders[..at]
                .iter()
                .filter(|other| other.address == one.address)
            {
                ensure!(
                    !(one.is_connected() && other.is_connected()),
                    "{one} and {other} are both connected"
                );
            }
        }
        Ok(())
    }

    fn check_alive(&self) -> Result<()> {
        for machine in (0..MACHINES).map(|machine| self.machine(machine)) {
            let log = machine.host.log().unwrap_or_default();
            ensure!(
                !log.contains("panicked"),
                "a router of host{} has panicked",
                machine.number
            );
        }
        for holder in self.holders() {
            ensure!(
                holder.is_connected() || self.ledger().may_have_lost(holder.lease),
                "{holder} is disconnected"
            );
        }
        Ok(())
    }

    fn check_healthy(&self) -> Result<()> {
        for machine in self.members() {
            let status = machine.status()?;
            ensure!(
                status.ready,
                "host{} is not ready: {:?}",
                machine.number,
                status.ipam.reason
            );
            ensure!(
                status.problems.is_empty(),
                "host{} reports {:?}",
                machine.number,
                status.problems
            );
        }
        Ok(())
    }

    fn check_ping(&self) -> Result<()> {
        let holders = self.holders();
        let addresses: Vec<Ipv4Addr> = holders.iter().map(|holder| holder.address).collect();
        for holder in &holders {
            let silent = unanswered_addresses(&holder.netns, &addresses, Duration::from_secs(1))?;
            ensure!(silent.is_empty(), "{holder} gets no answer from {silent:?}");
        }
        Ok(())
    }

    fn check_ring(&self) -> Result<()> {
        let owners: BTreeMap<String, u64> = self.agreed(|machine| {
            Ok(machine
                .status()?
                .ipam
                .owners
                .into_iter()
                .map(|owner| (owner.peer, owner.addresses))
                .collect())
        })?;
        let members: Vec<String> = self.members().map(|machine| machine.peer.clone()).collect();
        ensure!(
            owners.keys().all(|owner| members.contains(owner)),
            "not all of {owners:?} are among {members:?}"
        );
        let size = 1 << (32 - range().prefix_len());
        ensure!(
            owners.values().sum::<u64>() == size,
            "{owners:?} do not own all {size} addresses"
        );
        Ok(())
    }

    fn check_names(&self) -> Result<()> {
        let mut announced = self.agreed(|machine| {
            let Response::Endpoints(endpoints) = machine.call(&Request::Endpoints)? else {
                bail!("no endpoints")
            };
            let mut names = BTreeMap::new();
            for endpoint in endpoints {
                for address in endpoint
                    .addresses
                    .iter()
                    .filter_map(|address| address_in(&address.to_string()).ok())
                {
                    names.insert((endpoint.nickname.clone(), address), endpoint.names.clone());
                }
            }
            Ok(names)
        })?;
        for holder in self.holders() {
            let names = announced.remove(&(holder.host.clone(), holder.address));
            let names = names.with_context(|| format!("{holder} is not announced"))?;
            if let Some(name) = &holder.name {
                ensure!(
                    names == [name.as_str()],
                    "{holder} is called {names:?} instead of {name}"
                );
            }
        }
        ensure!(announced.is_empty(), "no container has {announced:?}");
        Ok(())
    }

    fn check_policies(&self) -> Result<()> {
        let (policies, ledger) = (self.agreed(policies)?, self.ledger());
        for name in POLICIES {
            let (found, outcomes) = (
                policies.get(name).map(String::as_str),
                ledger.outcomes(name),
            );
            ensure!(
                outcomes.contains(&found),
                "the policy {name} has {found:?} instead of one of {outcomes:?}"
            );
        }
        Ok(())
    }

    /// Allocates on one host after the other until all refuse, and releases the addresses again.
    fn check_leak(&self) -> Result<()> {
        let mut unused: BTreeSet<Ipv4Addr> = range().hosts().collect();
        self.holders()
            .iter()
            .for_each(|holder| _ = unused.remove(&holder.address));
        let (mut willing, mut taken, mut in_use): (Vec<_>, Vec<_>, Vec<_>) = Default::default();
        willing.extend(self.members().map(|machine| machine.number));
        while !willing.is_empty() && in_use.is_empty() {
            let number = willing.remove(0);
            let id = format!("drain{}", taken.len());
            let request = Request::IpamAllocate {
                id: id.clone(),
                cidr: None,
                timeout_ms: 5_000,
            };
            taken.push((number, id));
            if let Ok(Response::Addresses(addresses)) = self.machine(number).call(&request) {
                let address = address_in(&addresses.join("\n"))?;
                in_use.extend((!unused.remove(&address)).then_some(address));
                willing.push(number);
            }
        }
        for (number, id) in taken {
            // A refused allocation leaves nothing to release.
            let _ = self
                .machine(number)
                .call(&Request::IpamRelease { id, cidr: None });
        }
        ensure!(
            in_use.is_empty(),
            "{in_use:?} is allocated although it is in use"
        );
        ensure!(unused.is_empty(), "no host can allocate {unused:?}");
        Ok(())
    }

    fn check_kernel(&self, machine: &Machine) -> Result<()> {
        let netns = machine.host.netns();
        let others = (0..MACHINES)
            .filter(|other| *other != machine.number)
            .map(|other| self.machine(other));
        let gone = others
            .filter(|other| !other.is_member)
            .map(|other| other.host.address());
        let mut gone: Vec<Ipv4Addr> = gone.collect();
        let mut lines: Vec<String> = kernel::links(netns)?.into_keys().collect();
        lines.extend(netns.filters()?.lines().map(str::to_owned));
        if machine
            .restarted
            .is_none_or(|restarted| self.ledger().now() > restarted + INHERITED)
        {
            lines.extend(kernel::forwarding(netns)?);
            lines.extend(
                netns
                    .ip("neigh show dev weft nud permanent")?
                    .lines()
                    .map(str::to_owned),
            );
        } else {
            gone.clear();
        }
        let bridges = Vec::from_iter(self.holders().iter().map(|holder| holder.address));
        gone.extend(range().hosts().filter(|address| !bridges.contains(address)));
        let is_left = |word: &str| {
            let is_gone = |address| gone.contains(&address);
            (word.starts_with("wv") && !word.ends_with('*'))
                || ["0a:58:0a:20", POLICY_MARK]
                    .iter()
                    .any(|start| word.starts_with(start))
                || word.parse().is_ok_and(is_gone)
        };
        let left: Vec<&String> = lines
            .iter()
            .filter(|line| line.split([' ', '\t', ',', '"', '/']).any(is_left))
            .collect();
        ensure!(left.is_empty(), "host{} still has {left:?}", machine.number);
        Ok(())
    }
}

fn check_kept(machine: &Machine) -> Result<()> {
    ensure!(
        policies(machine)?.contains_key(GUARDED),
        "host{} lacks the policy {GUARDED}",
        machine.number
    );
    let egress = machine.status()?.egress;
    let has_vip = egress
        .iter()
        .any(|one| one.address.to_string() == VIP[1] && one.host.is_some());
    ensure!(
        has_vip,
        "host{} lacks the VIP or its owner: {egress:?}",
        machine.number
    );
    Ok(())
}

/// Returns the version of each policy, by name.
fn policies(machine: &Machine) -> Result<BTreeMap<String, String>> {
    let Response::Policies(policies) = machine.call(&Request::PolicyShow)? else {
        bail!("no policies")
    };
    let version = |selector: &str| {
        let absent_label = selector.split_once("without ").unwrap_or_default().1;
        absent_label
            .chars()
            .take_while(char::is_ascii_alphanumeric)
            .collect::<String>()
    };
    Ok(policies
        .into_iter()
        .map(|policy| (policy.name, version(&policy.selects)))
        .collect())
}

//! The clients: they start, rename and end containers and pods, expose and hide hosts, and change
//! policies.
//!
//! Any call may fail during a fault, and may have had its effect all the same.

use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use weft_api::{Code, Problem, Request, Response};

use super::cluster::{Cluster, MACHINES, Machine, RANGE};
use super::ledger::Write;
use crate::cni::{self, Attachment, Conflist, Runtime};
use crate::host::{address_in, first_address};
use crate::{Container, Netns, deadline};

/// The clients aim at a number of leases in this range. There are 30 addresses.
const FULL: std::ops::Range<usize> = 16..28;
/// For this long, half of all new containers go to the same machine, so that it needs the others'
/// addresses.
const BUSY_SECONDS: u64 = 5;
pub(super) const POLICIES: [&str; 3] = ["red", "green", "blue"];
/// A network that only the policies mention.
pub(super) const POLICY_MARK: &str = "203.0.113.";

/// How a container is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interface {
    /// With `weft attach`.
    Cli,
    /// With the CNI plugin.
    Cni,
}

/// A container that has got an address.
#[derive(Debug)]
pub(super) struct Tenant {
    pub(super) container: Container,
    pub(super) lease: usize,
    interface: Interface,
    /// Its name and when that was asked for, unless the last attempt to set one has failed.
    pub(super) name: Option<(String, Duration)>,
}

impl Tenant {
    /// The ID under which its router knows it.
    fn id(&self) -> Result<String> {
        let netns = self.container.netns();
        Ok(match self.interface {
            Interface::Cli => weft_api::attachment_id(std::fs::metadata(netns.path())?.ino()),
            Interface::Cni => netns.name().to_owned(),
        })
    }
}

/// What has an address on one machine.
#[derive(Debug, Default)]
pub(super) struct Tenants {
    /// The containers, except those that a client is working on.
    pub(super) containers: Vec<Tenant>,
    /// The lease of the bridge's address, while that is known.
    pub(super) bridge: Option<usize>,
}

fn draw_name(rng: &mut StdRng) -> String {
    format!("name{}", rng.random_range(0..6))
}

impl Cluster<'_> {
    /// Starts, renames or ends one container.
    pub(super) fn work(&self, rng: &mut StdRng) -> Result<()> {
        deadline::pause(Duration::from_millis(rng.random_range(0..200)));
        let (leases, now) = {
            let ledger = self.ledger();
            (
                ledger
                    .leases
                    .iter()
                    .filter(|lease| lease.ended.is_none())
                    .count(),
                ledger.now(),
            )
        };
        let starts = leases < rng.random_range(FULL);
        let busy = usize::try_from(now.as_secs() / BUSY_SECONDS)? % MACHINES;
        let machine = self.machine(if starts && rng.random() {
            busy
        } else {
            rng.random_range(0..MACHINES)
        });
        if !machine.has_clients() {
            return Ok(());
        }
        if starts {
            let interface = if rng.random_ratio(1, 3) {
                Interface::Cni
            } else {
                Interface::Cli
            };
            return self
                .try_start(&machine, interface, &draw_name(rng), &[])
                .map(drop);
        }
        let mut tenants = machine.tenants();
        let count = tenants.containers.len();
        let Some(mut tenant) =
            (count > 0).then(|| tenants.containers.swap_remove(rng.random_range(0..count)))
        else {
            return Ok(());
        };
        drop(tenants);
        if tenant.interface == Interface::Cli && rng.random_ratio(1, 4) {
            self.rename(&machine, &mut tenant, draw_name(rng))?;
            machine.tenants().containers.push(tenant);
        } else {
            self.ledger().end(tenant.lease);
            self.discard(&machine, tenant, rng.random_ratio(2, 3));
        }
        Ok(())
    }

    /// Starts a container, with further `arguments` for `weft attach`. Returns its namespace and
    /// its address.
    ///
    /// # Errors
    /// When it gets no address in time.
    pub fn start_container(
        &self,
        machine: usize,
        interface: Interface,
        arguments: &[&str],
    ) -> Result<(Netns, Ipv4Addr)> {
        self.start_named(&self.machine(machine), interface, "name0", arguments)
    }

    pub(super) fn start_named(
        &self,
        machine: &Machine,
        interface: Interface,
        name: &str,
        arguments: &[&str],
    ) -> Result<(Netns, Ipv4Addr)> {
        let start = || self.try_start(machine, interface, name, arguments);
        Ok(deadline::until("a container starts", Duration::from_secs(15), start)?.0)
    }

    pub(super) fn try_start(
        &self,
        machine: &Machine,
        interface: Interface,
        name: &str,
        arguments: &[&str],
    ) -> Result<Option<(Netns, Ipv4Addr)>> {
        let (container, asked) = (self.fabric.container("c")?, self.ledger().now());
        let netns = container.netns().clone();
        let answer = match interface {
            Interface::Cli => attach(machine, &netns, name, arguments),
            Interface::Cni => self.add_pod(machine, &netns),
        };
        self.note(
            machine,
            &format!("{interface:?} starts {} as {name}", netns.name()),
            &answer,
        );
        let Ok(address) = answer else {
            if interface == Interface::Cni {
                self.delete_pod(machine, netns.name());
            }
            return Ok(None);
        };
        let lease = self.ledger().begin(address, machine.number, asked);
        let name = (interface == Interface::Cli).then(|| (name.to_owned(), asked));
        machine.tenants().containers.push(Tenant {
            container,
            lease,
            interface,
            name,
        });
        Ok(Some((netns, address)))
    }

    fn runtime(&self, machine: &Machine) -> Result<(Runtime, Conflist)> {
        let network = cni::network(&machine.host, "1.1.0")?;
        Ok((cni::runtime(self.fabric, &machine.host)?, network))
    }

    fn add_pod(&self, machine: &Machine, netns: &Netns) -> Result<Ipv4Addr> {
        let (runtime, network) = self.runtime(machine)?;
        let added = runtime.add(&network, &Attachment::new(netns.name(), netns))?;
        let is_ipv4 = |(address, _)| {
            if let IpAddr::V4(address) = address {
                Some(address)
            } else {
                None
            }
        };
        cni::addresses(&added.result)?
            .into_iter()
            .find_map(is_ipv4)
            .context("the result has no address")
    }

    fn delete_pod(&self, machine: &Machine, id: &str) {
        let pod = Attachment {
            netns: None,
            ..Attachment::new(id, machine.host.netns())
        };
        let answer = self
            .runtime(machine)
            .and_then(|(runtime, network)| Ok(runtime.del(&network, &pod)?));
        self.note(machine, &format!("DEL {id}"), &answer);
    }

    fn rename(&self, machine: &Machine, tenant: &mut Tenant, name: String) -> Result<()> {
        let (netns, asked) = (tenant.container.netns(), self.ledger().now());
        let answer = attach(machine, netns, &name, &[]);
        self.note(
            machine,
            &format!("renames {} to {name}", netns.name()),
            &answer,
        );
        tenant.name = answer.is_ok().then_some((name, asked));
        let address = self.ledger().leases[tenant.lease].address;
        let Ok(again) = answer else { return Ok(()) };
        ensure!(
            again == address,
            "{} had {address}, and attaching it again gave {again}",
            netns.name()
        );
        Ok(())
    }

    /// Does what only the owner of a container can do, for those that a problem without commands
    /// names. A container that the router must remember, or whose names a peer had, is left alone,
    /// so that its problem stays.
    pub(super) fn restart_named(&self, machine: &Machine) -> Result<()> {
        let problems = machine.status()?.problems;
        let is_named = |code: Code, name: &str| {
            let mut problems = problems
                .iter()
                .filter(|one| one.is_error() && one.remedy.commands.is_empty());
            problems.any(|one: &Problem| {
                one.code == code && one.subject.split(", ").any(|word| word == name)
            })
        };
        let is_forgotten = |tenant: &Tenant| {
            let ledger = self.ledger();
            let asked = tenant
                .name
                .as_ref()
                .map_or(ledger.leases[tenant.lease].asked, |(_, asked)| *asked);
            !ledger.remembers(machine.number, asked)
        };
        let needs_new_link = |tenant: &Tenant| {
            let address = self.ledger().leases[tenant.lease].address;
            is_named(Code::DuplicateAddress, &address.to_string())
                && (tenant.interface == Interface::Cni || is_forgotten(tenant))
        };
        let is_closed = |tenant: &Tenant| {
            let has_witness = !self.ledger().leases[tenant.lease].witnesses.is_empty();
            !has_witness
                && is_forgotten(tenant)
                && tenant
                    .id()
                    .is_ok_and(|id| is_named(Code::ContainerClosed, &id))
        };
        let named: Vec<Tenant> = machine
            .tenants()
            .containers
            .extract_if(.., |one| needs_new_link(one) || is_closed(one))
            .collect();
        self.ledger().reopened += named.len();
        for mut tenant in named {
            let keeps_link = tenant.interface == Interface::Cli && !needs_new_link(&tenant);
            let name = tenant
                .name
                .take()
                .map_or_else(|| "name0".to_owned(), |(name, _)| name);
            if keeps_link {
                self.rename(machine, &mut tenant, name)?;
                machine.tenants().containers.push(tenant);
            } else {
                let interface = tenant.interface;
                self.ledger().end(tenant.lease);
                self.discard(machine, tenant, true);
                self.try_start(machine, interface, &name, &[])?;
            }
        }
        Ok(())
    }

    /// Records the new addresses that a remedy has given to the losers of duplicates since `asked`.
    pub(super) fn follow_addresses(&self, machine: &Machine, asked: Duration) {
        for tenant in &mut machine.tenants().containers {
            if !self.ledger().may_have_lost(tenant.lease) {
                continue;
            }
            let shown = tenant
                .container
                .netns()
                .ip("-4 -brief addr show dev eth0")
                .unwrap_or_default();
            let address = shown
                .split_whitespace()
                .last()
                .and_then(|word| address_in(word).ok());
            let mut ledger = self.ledger();
            if let Some(address) =
                address.filter(|address| *address != ledger.leases[tenant.lease].address)
            {
                ledger.end(tenant.lease);
                tenant.lease = ledger.begin(address, machine.number, asked);
            }
        }
    }

    /// Removes a container whose lease has ended. Unless `is_orderly`, its namespace vanishes
    /// first.
    pub(super) fn discard(&self, machine: &Machine, tenant: Tenant, is_orderly: bool) {
        let id = tenant.container.netns().name().to_owned();
        self.ledger()
            .note(&format!("host{}: {id} ends", machine.number));
        let container = is_orderly.then_some(tenant.container);
        match tenant.interface {
            Interface::Cni => self.delete_pod(machine, &id),
            Interface::Cli if is_orderly => {
                self.note(
                    machine,
                    &format!("detaches {id}"),
                    &weft(machine, &["detach", &id]),
                );
            }
            Interface::Cli => {}
        }
        drop(container);
    }

    /// Ends the containers of a machine without a word to its router, as a power failure does.
    pub(super) fn abandon_containers(&self, machine: &Machine) {
        let containers = std::mem::take(&mut machine.tenants().containers);
        containers
            .iter()
            .for_each(|tenant| self.ledger().end(tenant.lease));
    }

    /// Changes a policy or the address of a bridge. Only one client does this, so the order of
    /// changes is known.
    pub(super) fn administer(&self, rng: &mut StdRng) {
        deadline::pause(Duration::from_millis(rng.random_range(100..900)));
        let machine = self.machine(rng.random_range(0..MACHINES));
        let policy = POLICIES[rng.random_range(0..POLICIES.len())];
        // The ledger has the outcome.
        let _ = match rng.random_range(0..8) {
            _ if !machine.has_clients() => Ok(()),
            0..3 => self.write_policy(&machine, policy, Some(&draw_name(rng))),
            3 => self.write_policy(&machine, policy, None),
            4..7 => self.expose(&machine),
            _ => self.hide(&machine),
        };
    }

    /// Applies a policy that selects the containers with this name and admits all pings, or removes
    /// it.
    pub(super) fn write_policy(
        &self,
        machine: &Machine,
        policy: &str,
        selects: Option<&str>,
    ) -> Result<()> {
        let asked = self.ledger().now();
        let version = selects.map(|_| format!("at{}", asked.as_millis()));
        let answer = if let Some(version) = &version {
            let from = [RANGE, &format!("{POLICY_MARK}0/24")]
                .map(|cidr| json!({"ipBlock": {"cidr": cidr}}));
            // The version is a label that no container has.
            let absent = json!({"key": version, "operator": "DoesNotExist"});
            let selector = json!({"matchLabels": {"name": selects}, "matchExpressions": [absent]});
            self.apply(
                machine,
                policy,
                &json!({"podSelector": selector, "ingress": [{"from": from}]}),
            )
        } else {
            weft(machine, &["policy", "remove", policy])
        };
        self.note(machine, &format!("sets {policy} to {version:?}"), &answer);
        let has_written_nothing = match &answer {
            Ok(printed) => printed.contains("there is no policy"),
            Err(error) => format!("{error:#}").contains("was not removed"),
        };
        if has_written_nothing {
            return Ok(());
        }
        let write = Write {
            version,
            machine: machine.number,
            asked,
            is_acknowledged: answer.is_ok(),
        };
        self.ledger().acknowledged_writes += usize::from(answer.is_ok());
        self.ledger()
            .writes
            .entry(policy.to_owned())
            .or_default()
            .push(write);
        answer.map(drop)
    }

    /// Runs `weft policy apply` for one policy.
    pub(super) fn apply(&self, machine: &Machine, policy: &str, spec: &Value) -> Result<String> {
        let object = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": policy},
            "spec": spec,
        });
        let file = self.fabric.home().join("policy.json");
        std::fs::write(&file, object.to_string())?;
        weft(machine, &["policy", "apply", &file.to_string_lossy()])
    }

    pub(super) fn expose(&self, machine: &Machine) -> Result<()> {
        let answer = machine.call(&Request::Expose { cidr: None });
        self.note(machine, "exposes", &answer);
        let Response::Addresses(addresses) = answer? else {
            anyhow::bail!("the answer has no address")
        };
        let address = first_address(&addresses.join("\n"))?;
        let (mut tenants, mut ledger) = (machine.tenants(), self.ledger());
        if let Some(lease) = tenants.bridge.filter(|lease| ledger.may_have_lost(*lease)) {
            ledger.end(lease);
            tenants.bridge = None;
        }
        // Any other change of the address leaves the old lease open, which the check `Alive`
        // reports.
        if tenants.bridge.is_none() {
            tenants.bridge = Some(ledger.begin(address, machine.number, Duration::ZERO));
        }
        Ok(())
    }

    /// Records an address that a bridge has without a client's knowledge, because it may have won a
    /// duplicate.
    pub(super) fn find_bridge(&self, machine: &Machine) -> Result<()> {
        let found = machine.status()?.peer.bridge_addresses.first().copied();
        let mut tenants = machine.tenants();
        if let (None, Some(IpAddr::V4(address))) = (tenants.bridge, found) {
            tenants.bridge = Some(self.ledger().begin(address, machine.number, Duration::ZERO));
        }
        Ok(())
    }

    pub(super) fn hide(&self, machine: &Machine) -> Result<()> {
        let answer = machine.call(&Request::Hide);
        self.note(machine, "hides", &answer);
        answer.map(drop)
    }

    pub(super) fn note(
        &self,
        machine: &Machine,
        what: &str,
        answer: &Result<impl std::fmt::Debug>,
    ) {
        let answer = answer
            .as_ref()
            .map_or_else(|error| format!("{error:#}"), |value| format!("{value:?}"));
        self.ledger().note(&format!(
            "host{}: {what}: {}",
            machine.number,
            answer.replace('\n', " ")
        ));
    }
}

pub(super) fn weft(machine: &Machine, arguments: &[&str]) -> Result<String> {
    machine.host.weft(arguments)?.success("weft")
}

fn attach(machine: &Machine, netns: &Netns, name: &str, arguments: &[&str]) -> Result<Ipv4Addr> {
    let words = [
        &["attach", "--timeout", "2s", "--name", name],
        arguments,
        &[netns.name()],
    ]
    .concat();
    first_address(&weft(machine, &words)?)
}

//! Which peers had the names of a container when its router lost them. Only a container without
//! such a witness may have to be attached again.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use weft_api::{Client, Request, Response};

use super::cluster::{Cluster, Machine};
use crate::host::address_in;

/// A router that takes longer to answer may be frozen.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);

impl Cluster<'_> {
    /// Records the witnesses for a machine whose router has just lost its state. That router may
    /// ask any of its peers, so a container has witnesses only if all peers that answer have its
    /// names.
    pub(super) fn find_witnesses(&self, number: usize) {
        let peer = self.machine(number).peer.clone();
        let others = self.members().filter(|other| other.number != number);
        let answers =
            others.filter_map(|other| Some((other.number, named_addresses(&other, &peer)?)));
        let answers: Vec<(usize, BTreeSet<(Ipv4Addr, String)>)> = answers.collect();
        // A peer returns the names in a session, and only gateways have sessions with other sites.
        let has_session = |other: &usize| {
            self.setup.site(*other) == self.setup.site(number)
                || self.setup.is_gateway(*other) && self.setup.is_gateway(number)
        };
        let machine = self.machine(number);
        let tenants = machine.tenants();
        let mut ledger = self.ledger();
        for tenant in &tenants.containers {
            let lease = &mut ledger.leases[tenant.lease];
            lease.witnesses.clear();
            // A peer that is cut off may list an earlier container at the same address.
            let Some((name, _)) = &tenant.name else {
                continue;
            };
            if answers
                .iter()
                .all(|(_, named)| named.contains(&(lease.address, name.clone())))
            {
                lease.witnesses.extend(
                    answers
                        .iter()
                        .map(|(witness, _)| *witness)
                        .filter(has_session),
                );
            }
        }
    }

    /// Records that a router is about to end. It is no longer a witness for the routers that have
    /// not met a peer yet.
    pub(super) fn lose_witness(&self, number: usize) {
        let is_witnessed = |machine: usize| {
            self.ledger()
                .leases
                .iter()
                .any(|lease| lease.machine == machine && lease.witnesses.contains(&number))
        };
        for machine in self
            .members()
            .filter(|machine| is_witnessed(machine.number) && !has_contact(machine))
        {
            for lease in self
                .ledger()
                .leases
                .iter_mut()
                .filter(|lease| lease.machine == machine.number)
            {
                lease.witnesses.remove(&number);
            }
        }
    }
}

fn ask(machine: &Machine, request: &Request) -> Option<Response> {
    Client::new(machine.host.socket())
        .within(ANSWER_TIMEOUT)
        .call(request)
        .ok()
}

/// The addresses and names of the containers that a machine knows on `peer`; `None` if it does not
/// answer.
fn named_addresses(machine: &Machine, peer: &str) -> Option<BTreeSet<(Ipv4Addr, String)>> {
    let Response::Endpoints(endpoints) = ask(machine, &Request::Endpoints)? else {
        return None;
    };
    let mut named = BTreeSet::new();
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.peer == peer) {
        for address in endpoint
            .addresses
            .iter()
            .filter_map(|address| address_in(&address.to_string()).ok())
        {
            named.extend(endpoint.names.iter().map(|name| (address, name.clone())));
        }
    }
    Some(named)
}

fn has_contact(machine: &Machine) -> bool {
    let Some(Response::Status(status)) = ask(machine, &Request::Status) else {
        return false;
    };
    status.peers.iter().any(|peer| peer.reachable)
}

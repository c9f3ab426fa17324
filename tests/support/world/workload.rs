//! The simulated workload: attach, detach, container traffic and peer removal. A failed or lost
//! request is retried until it succeeds.

use std::net::Ipv4Addr;
use std::time::Duration;

use rand::RngExt as _;
use weft_api::{ApiError, Attach, DockerAttach, Request, Response, Sensitive};
use weft_gossip::PeerName;
use weft_router::api::CallId;

use super::container::{id, number};
use super::events::HostId;
use super::{Arp, Container, Message, World};
use crate::Founding;

/// How long a call for an address may wait, in milliseconds.
const ATTACH_TIMEOUT: u64 = 5_000;
/// The delay before a retry, in milliseconds.
const REPEAT: std::ops::Range<u64> = 200..1_500;
/// The time that a container takes to respond to a frame.
const REACTION: Duration = Duration::from_micros(20);
/// Bytes of small packets, and of most others.
const SMALL: usize = 60;

/// An operation of the workload.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "few operations are pending at once"
)]
pub(super) enum Operation {
    /// A host founds the cluster, unless an election does.
    Found(HostId),
    /// Asks any admin for a token for a host, which has this identity.
    IssueToken { host: HostId, name: PeerName },
    /// Hands that token to the host's router.
    Join {
        host: HostId,
        name: PeerName,
        keys: Vec<Sensitive>,
    },
    /// A new container is started on a host.
    Create(HostId),
    /// Attaches a container.
    Attach(usize),
    /// Stops a container, removing either its namespace or its link first.
    Finish {
        container: usize,
        namespace_first: bool,
    },
    /// Detaches a container.
    Detach(usize),
    /// Asks a host to remove a permanently failed peer.
    RemovePeer { by: HostId, name: String },
    /// A host leaves the cluster.
    Reset(HostId),
    /// A controller's request to its router. It is not retried, because the controller reconciles
    /// again.
    SendRequest(HostId, Request),
}

impl World {
    pub(super) fn run_operation(&mut self, operation: Operation) {
        match operation {
            Operation::Found(host) => {
                // Only a founded cluster replaces hosts, and a late retry must not reach the
                // founder's successor.
                if self.hosts[host].launch.founding == Founding::OneHost
                    && self.faults.replaced == 0
                {
                    self.call(host, operation);
                }
            }
            // The host was reinstalled, and gets another token.
            Operation::IssueToken { host, name } | Operation::Join { host, name, .. }
                if self.hosts[host].name != name => {}
            Operation::IssueToken { .. } => {
                let admin = self.draw_admin();
                self.call(admin, operation);
            }
            Operation::Join { host, .. } => self.call(host, operation),
            Operation::Create(host) if self.hosts[host].has_power && !self.is_leaving(host) => {
                let container = self.containers.len();
                self.containers.push(Container::new(host));
                self.hosts[host].kernel.namespaces.insert(container);
                self.call(host, Operation::Attach(container));
            }
            Operation::Create(_) => {}
            Operation::Attach(container) if !self.containers[container].is_alive => {}
            Operation::Attach(container) | Operation::Detach(container) => {
                self.call(self.containers[container].host, operation);
            }
            Operation::Finish {
                container,
                namespace_first,
            } => {
                if std::mem::take(&mut self.containers[container].is_alive) {
                    self.note(format!(
                        "c{container} ends, its namespace first: {namespace_first}"
                    ));
                    if namespace_first {
                        self.remove_namespace(container);
                    }
                    self.run_operation(Operation::Detach(container));
                }
            }
            Operation::RemovePeer { by: host, .. } | Operation::SendRequest(host, _) => {
                self.call(host, operation)
            }
            Operation::Reset(host) => {
                let lives_here =
                    |at: &usize| self.containers[*at].host == host && self.containers[*at].is_alive;
                let left: Vec<usize> = (0..self.containers.len()).filter(lives_here).collect();
                if left.is_empty() {
                    return self.call(host, operation);
                }
                for container in left {
                    self.run_operation(Operation::Finish {
                        container,
                        namespace_first: false,
                    });
                }
                self.repeat(operation);
            }
        }
    }

    fn is_leaving(&self, host: HostId) -> bool {
        self.calls
            .values()
            .any(|(asked, operation)| *asked == host && matches!(operation, Operation::Reset(_)))
    }

    fn remove_namespace(&mut self, container: usize) {
        let host = self.containers[container].host;
        self.containers[container].is_alive = false;
        let state = self.host(host);
        state.kernel.namespaces.remove(&container);
        state.kernel.remove_link(&id(container));
        state.links_changed();
        self.settle(host);
    }

    fn call(&mut self, host: HostId, operation: Operation) {
        let now = self.now();
        let request = match &operation {
            Operation::Found(_) => Request::Found { force: true },
            Operation::IssueToken { host, .. } => self.token_request(*host),
            Operation::Join { keys, .. } => Request::Join {
                hints: Vec::new(),
                keys: keys.clone(),
            },
            Operation::Attach(container) if self.policies.is_docker(*container) => {
                Request::DockerAttach(DockerAttach {
                    timeout_ms: ATTACH_TIMEOUT,
                    ..DockerAttach::new(&id(*container), &id(*container))
                })
            }
            Operation::Attach(container) => Request::Attach(Attach {
                id: Some(id(*container)),
                addresses: Vec::new(),
                ifname: "eth0".to_owned(),
                default_route: true,
                no_spoof_check: false,
                netns: format!("/run/netns/{}", id(*container)),
                netns_inode: *container as u64,
                timeout_ms: ATTACH_TIMEOUT,
                names: super::vips::names(*container),
                labels: weft_api::ContainerLabels::new(),
            }),
            Operation::Detach(container) => {
                self.containers[*container].address = None;
                Request::Detach {
                    id: Some(id(*container)),
                    netns: String::new(),
                    netns_inode: None,
                }
            }
            Operation::RemovePeer { name, .. } => Request::PeerRemove {
                name: name.clone(),
                force: false,
                may_return: false,
            },
            Operation::SendRequest(_, request) => request.clone(),
            Operation::Create(_) | Operation::Finish { .. } | Operation::Reset(_) => {
                Request::Reset { force: false }
            }
        };
        if self.hosts[host].router.is_none() || now < self.hosts[host].stopped_until {
            return self.repeat(operation);
        }
        self.note(format!("host{host} is asked: {operation:?}"));
        if let Operation::Attach(container) = operation {
            self.hosts[host].availability.attaches(container);
        }
        self.last_call += 1;
        let call = CallId(self.last_call);
        self.calls.insert(call, (host, operation));
        self.router(host, move |host| {
            host.control(|node, time| node.handle_call(call, request, time))
        });
    }

    /// Schedules a retry.
    pub(super) fn repeat(&mut self, operation: Operation) {
        if !matches!(operation, Operation::SendRequest(..)) {
            let pause = Duration::from_millis(self.rng.random_range(REPEAT));
            self.network
                .after(pause, |world| world.run_operation(operation));
        }
    }

    /// A router answers a call.
    pub(super) fn answered(&mut self, call: CallId, result: Result<Response, ApiError>) {
        let Some((host, operation)) = self.calls.remove(&call) else {
            return self.check(Err(format!("{call:?} is answered twice")));
        };
        match (operation, result) {
            (Operation::Attach(container), Ok(Response::Addresses(addresses))) => {
                let address = addresses
                    .first()
                    .and_then(|text| text.split('/').next()?.parse().ok());
                if address.is_some_and(|address| {
                    addresses != self.hosts[host].launch.container_addresses(address)
                }) {
                    self.check(Err(format!("c{container} got the addresses {addresses:?}")));
                }
                self.attached(container, address);
            }
            (Operation::Detach(container), Ok(_)) => {
                let pause = Duration::from_millis(self.rng.random_range(0..1_000));
                self.network
                    .after(pause, move |world| world.remove_namespace(container));
            }
            (Operation::SendRequest(_, Request::SetNames { id, .. }), Ok(_)) => {
                self.hosts[host].availability.named(number(&id));
            }
            (Operation::SendRequest(_, Request::Register { id, .. }), Ok(_)) => {
                self.private_networks.registered(number(&id));
            }
            (Operation::IssueToken { host, name }, Ok(Response::Token(token))) => {
                self.token_issued(host, name, token);
            }
            (_, Ok(_)) => {}
            (operation, Err(error)) => {
                self.note(format!(
                    "host{host} refuses {operation:?}: {}",
                    error.message
                ));
                if let Operation::Attach(container) = operation {
                    self.check_refusal(container, &error);
                }
                self.repeat(operation);
            }
        }
    }

    fn attached(&mut self, container: usize, address: Option<Ipv4Addr>) {
        let Some(address) = address else {
            return self.check(Err(format!("c{container} got no address that can be read")));
        };
        if self.containers[container].is_alive {
            self.containers[container].address = Some(address);
            self.note(format!("c{container} has {address}"));
            self.check_promise(container, address);
            self.check_attached(container);
            self.join_network(container, address);
            // As the network stack of a container does when its interface comes up.
            self.say(container, None, SMALL);
        }
    }

    /// Sends a message to another container, or broadcasts it. Returns its number.
    pub(super) fn say(&mut self, from: usize, to: Option<usize>, size: usize) -> u64 {
        let message = self.traffic.begin(from, to, size, self.network.now);
        self.send_message(message);
        message.number
    }

    fn send_message(&mut self, message: Message) {
        let to = message.to.map(|to| self.containers[to].address);
        if to == Some(None) {
            return;
        }
        let now = self.now();
        if let Some(frame) = self.containers[message.from].say(to.flatten(), message, now) {
            self.send_frame(message.from, frame);
        }
    }

    fn send_frame(&mut self, container: usize, frame: Vec<u8>) {
        self.network.after(REACTION, move |world| {
            let host = world.containers[container].host;
            world.host(host).take_frame(container, &frame);
            world.settle(host);
        });
    }

    /// Delivers a frame to a container, which accepts only its own MAC address and multicast.
    pub(super) fn frame_arrives(&mut self, container: usize, frame: &[u8]) {
        let now = self.now();
        let Container {
            is_alive, address, ..
        } = &self.containers[container];
        let own = address
            .filter(|_| *is_alive)
            .map(weft_fastpath::MacAddr::from_ip);
        let to = super::frame::addresses(frame).map(|(to, _)| to);
        if own.is_none() || (to != own && !to.is_some_and(weft_fastpath::MacAddr::is_multicast)) {
            return;
        }
        if let Some(arp) = Arp::parse(frame) {
            for frame in self.containers[container].take_arp(&arp, now) {
                self.send_frame(container, frame);
            }
        }
        let Some(message) = Message::parse(frame).filter(|message| message.from != container)
        else {
            return;
        };
        if let Some(other) = message
            .to
            .filter(|to| *to != container && self.containers[*to].is_alive)
        {
            return self.check(Err(format!(
                "c{container} gets {message:?}, which is for c{other}"
            )));
        }
        match self.traffic.arrived(message, container) {
            Ok(true) => {
                let answer = Message {
                    from: container,
                    to: Some(message.from),
                    is_request: false,
                    ..message
                };
                self.send_message(answer);
            }
            Ok(false) => {}
            Err(error) => self.check(Err(error)),
        }
    }

    /// Sends background traffic between random containers, at a rate proportional to the number of
    /// hosts.
    pub(super) fn talk(&mut self) {
        let talkers = self.talkers();
        if talkers.len() > 1 {
            let from = talkers[self.rng.random_range(0..talkers.len())];
            let to = talkers[self.rng.random_range(0..talkers.len())];
            let size = if self.rng.random_ratio(1, 8) {
                self.hosts[0].launch.mtu()
            } else {
                SMALL
            };
            if self.rng.random_ratio(1, 50) {
                self.say(from, None, SMALL);
            } else if from != to {
                self.say(from, Some(to), size);
            }
        }
        if self.is_busy {
            let hosts = u32::try_from(self.hosts.len()).unwrap_or(u32::MAX);
            let pause = Duration::from_millis(self.rng.random_range(5..80)) / hosts.max(1);
            self.network.after(pause, Self::talk);
        }
    }

    /// The running containers that have an address.
    pub(super) fn talkers(&self) -> Vec<usize> {
        (0..self.containers.len())
            .filter(|at| self.containers[*at].talks())
            .collect()
    }
}

//! Tests of a single node: what must be on disk before a reply, and what is rolled back after a
//! failure.

use std::net::Ipv4Addr;
use std::time::Duration;

use weft_api::{Attach, Code, ErrorCode, Request};
use weft_fastpath::{AttachedLink, BridgeName, Component, PortId};
use weft_gossip::{BootId, Connected, Entropy, Identity, Incarnation, Keyring, MeshConfig};
use weft_ipam::AllocatorConfig;
use weft_sleeve::suite::Suites;

use super::*;
use crate::config::{Ipv6Addresses, KernelConfig};
use crate::peers::datapath;
use crate::reconcile::{Changed, DesiredKernel, KernelUpdate};

struct Bench {
    node: Node,
    now: Instant,
    calls: u64,
    /// The generation of the last kernel update.
    generation: u64,
    /// The sum of the kernel updates, if a test has asked for it.
    sent: Option<DesiredKernel>,
}

/// Names the outputs that matter to these tests, in order.
fn words(outputs: &[Output]) -> Vec<&'static str> {
    let word = |output: &Output| match output {
        Output::Persist => Some("persist"),
        Output::Connect(..) => Some("attach"),
        Output::KernelUpdate(update) if !update.gone.is_empty() => Some("detach"),
        Output::Reply(_, Ok(_)) => Some("yes"),
        Output::Reply(_, Err(_)) => Some("no"),
        Output::Leave(_) => Some("leave"),
        Output::Stop => Some("stop"),
        Output::KernelUpdate(_)
        | Output::Probe { .. }
        | Output::FindRoute { .. }
        | Output::Listen(_)
        | Output::Snoop(_)
        | Output::Frame(..)
        | Output::AttachAgain(_)
        | Output::Transport(_)
        | Output::Data(_)
        | Output::Names(..)
        | Output::Reachable(..)
        | Output::Machines(_)
        | Output::Sites(_)
        | Output::Detached { .. }
        | Output::DnsClients(_)
        | Output::SavePods(_)
        | Output::Inspect(..) => None,
    };
    outputs.iter().filter_map(word).collect()
}

fn attach(id: &str) -> Attach {
    Attach {
        id: Some(id.into()),
        addresses: Vec::new(),
        ifname: "eth0".into(),
        default_route: true,
        no_spoof_check: false,
        netns: format!("/run/netns/{id}"),
        netns_inode: 1,
        timeout_ms: 5_000,
        names: Vec::new(),
        labels: weft_api::ContainerLabels::new(),
    }
}

impl Bench {
    fn new() -> Self {
        Self::with(State::default())
    }

    fn with(state: State) -> Self {
        Self::of(state, None, None)
    }

    /// A router that waits for `electors` peers before it allocates, and optionally adds IPv6
    /// addresses.
    fn of(state: State, electors: Option<usize>, ipv6: Option<Ipv6Addresses>) -> Self {
        Self::launched(state, electors, ipv6, |mesh| mesh)
    }

    fn launched(
        state: State,
        electors: Option<usize>,
        ipv6: Option<Ipv6Addresses>,
        adjust: impl FnOnce(MeshConfig) -> MeshConfig,
    ) -> Self {
        #[expect(
            clippy::disallowed_methods,
            reason = "any instant will do, time is moved by hand"
        )]
        let now = Instant::now();
        let identity = Identity::from_secret([7; 32]);
        let mesh = MeshConfig {
            identity,
            cluster_id: state.launch.cluster_id,
            incarnation: Incarnation(1),
            boot: BootId(1),
            nickname: "here".into(),
            site: "default".into(),
            keyring: Keyring::OPEN,
            unix_time: Duration::ZERO,
            membership: weft_gossip::SavedMembership::default(),
            addresses: Vec::new(),
            listen_port: 6783,
            gateway: None,
            discovery: true,
            targets: Vec::new(),
            cluster_entries: weft_gossip::EntryBatch::default(),
            known_addresses: Vec::new(),
            directory: Vec::new(),
        };
        let range = "10.32.0.0/24".parse().unwrap();
        let config = NodeConfig {
            mesh: adjust(mesh),
            ipam: Some(AllocatorConfig {
                range,
                voters: Some(electors.unwrap_or(1)),
            }),
            remove_after: None,
            link_rates: crate::peers::entries::LinkRates::default(),
            ipv6,
            datapaths: datapath::DatapathConfig {
                sleeve: Some(6783),
                fastpath: Some(6784),
                vni: 1,
                mtu: 1450,
                plaintext: datapath::Plaintext::Everywhere,
                suites: Suites::accepted(true),
            },
            kernel: KernelConfig {
                bridge: BridgeName::default(),
                mtu: 1450,
                is_mtu_configured: false,
                offloads: true,
                sleeve: true,
                dns: true,
                reserved: weft_fastpath::nat::Reserved::default(),
                limits: weft_fastpath::PortLimits::default(),
                routed_subnets: Vec::new(),
                route_masquerade: true,
                host_boot: None,
            },
            version: "test".into(),
            seed: 1,
            installation: weft_api::Installation::Service,
            policies: crate::policy::PolicyStart::default(),
            mesh_entropy: Entropy::seeded(1),
            sleeve_entropy: Entropy::seeded(2),
        };
        let mut bench = Self {
            node: Node::new(config, state, now),
            now,
            calls: 0,
            generation: 0,
            sent: None,
        };
        bench.node.start(now);
        bench.quiet();
        bench
    }

    fn drain(&mut self) -> Vec<Output> {
        let outputs: Vec<Output> = std::iter::from_fn(|| self.node.poll_output()).collect();
        for output in &outputs {
            if let Output::KernelUpdate(update) = output {
                self.generation = update.generation;
                if let Some(sent) = &mut self.sent {
                    sent.add(update.clone(), &mut Changed::default());
                }
            }
        }
        outputs
    }

    /// Reports that the last kernel update is applied, optionally with a problem.
    fn applied(&mut self, problem: Option<(Component, &str)>) {
        let mut status = KernelStatus {
            applied: self.generation,
            ..KernelStatus::default()
        };
        if let Some((part, what)) = problem {
            status.problems.set(
                part,
                [weft_api::Problem::error(
                    Code::KernelFailed,
                    "weft",
                    what,
                    "",
                )],
            );
        }
        self.node
            .handle_kernel(KernelReport::Applied(status), self.now);
    }

    /// Reports that these container links exist.
    fn links(&mut self, links: &[AttachedLink]) {
        let status = KernelStatus {
            links: Some(links.to_vec()),
            ..KernelStatus::default()
        };
        self.node
            .handle_kernel(KernelReport::Applied(status), self.now);
    }

    /// Lets time pass, confirms every write, and returns all outputs.
    fn quiet(&mut self) -> Vec<Output> {
        let mut all = Vec::new();
        for _ in 0..200 {
            for output in self.drain() {
                if matches!(output, Output::Persist) {
                    self.node.handle_persisted(Ok(()), self.now);
                }
                all.push(output);
            }
            self.now += Duration::from_millis(20);
            self.node.handle_timeout(self.now);
        }
        all
    }

    fn call(&mut self, request: Request) -> CallId {
        self.calls += 1;
        let call = CallId(self.calls);
        self.node.handle_call(call, request, self.now);
        self.node.reconcile();
        call
    }

    fn attach(&mut self, id: &str) -> CallId {
        self.call(Request::Attach(attach(id)))
    }

    /// Attaches a container successfully.
    fn attached(&mut self, id: &str) {
        let call = self.attach(id);
        self.quiet();
        self.node
            .handle_kernel(KernelReport::Attached(call, Ok(())), self.now);
        self.quiet();
    }

    /// Checks that the status and the metrics both report a problem with this code, and returns it.
    #[track_caller]
    fn assert_problem(&self, code: Code) -> weft_api::Problem {
        let metrics = self.node.metrics(self.now);
        let json = serde_json::to_value(&metrics.status).unwrap();
        let at = json["problems"]
            .as_array()
            .unwrap()
            .iter()
            .position(|one| one["code"] == code.as_str());
        let problem = metrics.status.problems
            [at.unwrap_or_else(|| panic!("no {code}: {:#}", json["problems"]))]
        .clone();
        let page = crate::status::io::http::metrics::encode(metrics, Vec::new()).unwrap();
        assert!(page.contains(&format!(
            "weft_problems{{code=\"{code}\",severity=\"{}\"}}",
            problem.severity.as_str()
        )));
        assert!(
            code.has_commands() || problem.remedy.commands.is_empty(),
            "mark its code: {problem:?}"
        );
        problem
    }

    fn held(&self, id: &str) -> Vec<Ipv4Addr> {
        self.node
            .peers
            .addresses
            .allocator
            .as_ref()
            .unwrap()
            .lookup(id)
            .collect()
    }
}

/// Whether an output is an error reply whose message contains `text`.
fn is_error_with(output: &Output, text: &str) -> bool {
    matches!(output, Output::Reply(_, Err(error)) if error.message.contains(text))
}

#[test]
fn an_attachment_is_answered_when_it_is_on_disk_and_the_kernel_does_not_wait_for_that() {
    let mut bench = Bench::new();
    bench.attached("early");
    let call = bench.attach("c1");
    assert_eq!(words(&bench.drain()), ["attach", "persist"]);
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    assert!(words(&bench.drain()).is_empty());
    bench.node.handle_persisted(Ok(()), bench.now);
    assert_eq!(
        words(&bench.drain()),
        ["yes"],
        "a restart would find the link in the kernel"
    );
    let soon = bench.node.poll_timeout().unwrap();
    assert!(soon <= bench.now + Duration::from_secs(1));
    bench.node.handle_timeout(soon);
    assert_eq!(words(&bench.drain()), ["persist"]);
}

#[test]
fn a_detach_ends_an_attach_that_is_under_way_and_its_address_is_free() {
    let mut bench = Bench::new();
    let attach = bench.attach("c1");
    bench.quiet();
    assert_eq!(bench.held("c1").len(), 1);
    bench.call(Request::Detach {
        id: Some("c1".into()),
        netns: String::new(),
        netns_inode: None,
    });
    let outputs = bench.quiet();
    assert!(words(&outputs).contains(&"detach"), "{outputs:?}");
    bench
        .node
        .handle_kernel(KernelReport::Attached(attach, Ok(())), bench.now);
    assert_eq!(words(&bench.quiet()), ["no"]);
    assert!(bench.held("c1").is_empty() && bench.node.status(bench.now).attachments.is_empty());
}

#[test]
fn a_detach_that_finds_nothing_says_so_and_names_the_id_that_is_attached() {
    let mut bench = Bench::new();
    bench.attached("c1");
    let netns = "/run/netns/c1".to_owned();
    bench.call(Request::Detach {
        id: Some("c2".into()),
        netns,
        netns_inode: None,
    });
    let refused = bench
        .quiet()
        .iter()
        .any(|output| is_error_with(output, "--id c1"));
    assert!(refused);
    bench.call(Request::Detach {
        id: None,
        netns: "/run/netns/c9".into(),
        netns_inode: None,
    });
    let said = bench.quiet().iter().any(|output| {
        matches!(output, Output::Reply(_, Ok(Response::Done(lines)))
            if lines[0].contains("nothing"))
    });
    assert!(said && bench.held("c1").len() == 1);
}

#[test]
fn a_failed_attach_leaves_no_address_and_no_attachment() {
    let mut bench = Bench::new();
    let call = bench.attach("c1");
    bench.quiet();
    assert_eq!(bench.held("c1").len(), 1);
    bench.node.handle_kernel(
        KernelReport::Attached(call, Err(ApiError::failed("no such device"))),
        bench.now,
    );
    assert_eq!(words(&bench.quiet()), ["no", "persist"]);
    assert!(bench.held("c1").is_empty());
    assert!(bench.node.status(bench.now).attachments.is_empty());
}

#[test]
fn with_a_full_disk_attaching_is_refused_and_later_it_works_again() {
    let mut bench = Bench::new();
    bench.attached("early");
    let call = bench.attach("late");
    bench.drain();
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    bench
        .node
        .handle_persisted(Err(io::Error::other("No space left on device")), bench.now);
    assert_eq!(
        words(&bench.drain()),
        ["detach"],
        "the call is answered when the link is removed"
    );
    assert!(bench.held("late").is_empty());
    bench.applied(None);
    let refused = bench.drain().iter().find_map(|output| {
        let Output::Reply(_, Err(error)) = output else {
            return None;
        };
        Some(error.clone())
    });
    let refused = refused.unwrap();
    assert_eq!(refused.code, ErrorCode::NotNow);
    assert!(
        refused.message.contains("No space left"),
        "{}",
        refused.message
    );
    bench.assert_problem(Code::StateUnwritable);
    bench.quiet();
    bench.attached("late");
    assert_eq!(bench.held("late").len(), 1);
}

#[test]
fn with_a_full_disk_an_allocation_keeps_only_what_was_acknowledged() {
    let mut bench = Bench::new();
    bench.attached("first");
    let allocate = |id: &str| Request::IpamAllocate {
        id: id.to_owned(),
        cidr: None,
        timeout_ms: 1000,
    };
    bench.call(allocate("old"));
    bench.quiet();
    for id in ["new", "old", "new"] {
        bench.call(allocate(id));
    }
    bench.drain();
    bench
        .node
        .handle_persisted(Err(io::Error::other("No space left on device")), bench.now);
    assert_eq!(words(&bench.drain()), ["no"; 3]);
    let leases = bench.node.peers.addresses.leases();
    let ids = Vec::from_iter(leases.map(|(id, _)| id));
    assert!(ids.contains(&"old") && !ids.contains(&"new"), "{ids:?}");
}

#[test]
fn attaching_again_with_a_full_disk_does_not_disturb_the_container() {
    let mut bench = Bench::new();
    bench.attached("c1");
    let held = bench.held("c1");
    // Without a change, there would be nothing to save.
    let call = bench.call(Request::Attach(Attach {
        labels: [("app".to_owned(), "web".to_owned())].into(),
        ..attach("c1")
    }));
    assert_eq!(words(&bench.drain()), ["attach", "persist"]);
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    bench
        .node
        .handle_persisted(Err(io::Error::other("No space left on device")), bench.now);
    assert_eq!(words(&bench.drain()), ["no"]);
    assert_eq!(bench.held("c1"), held);
    assert!(!words(&bench.quiet()).contains(&"detach"));
    assert_eq!(bench.node.status(bench.now).attachments.len(), 1);
}

#[test]
fn the_address_of_a_container_is_released_only_when_it_is_gone() {
    let mut bench = Bench::new();
    bench.attached("gone");
    bench.attached("stays");
    let kept = bench.held("stays");
    let standing = standing("stays", true, None);
    bench.links(&[standing]);
    assert!(words(&bench.quiet()).contains(&"detach"));
    assert!(bench.held("gone").is_empty());
    assert_eq!(bench.held("stays"), kept);
}

fn standing(id: &str, carrier: bool, address: Option<Ipv4Addr>) -> AttachedLink {
    AttachedLink {
        port: PortId::new(id, "eth0").unwrap(),
        host_veth: format!("wv-{id}"),
        ifindex: 7,
        joined: true,
        up: true,
        carrier,
        mtu: 1450,
        address,
        plain_spoof_check: true,
        leased_at: None,
    }
}

#[test]
fn a_restart_keeps_what_was_wired_and_undoes_what_was_left_half_made() {
    let mut bench = Bench::new();
    bench.attached("wired");
    bench.attach("finished");
    bench.attach("half-made");
    bench.quiet();
    let kept = [bench.held("wired"), bench.held("finished")];
    let mut state = State::decode(&bench.node.state().encode()).unwrap();
    state.launch.incarnation = 2;
    let mut again = Bench::with(state);
    let links = [
        standing("wired", true, None),
        standing("finished", true, None),
        standing("half-made", false, None),
        standing("half-made and not recorded", false, None),
    ];
    again.links(&links);
    let outputs = again.quiet();
    let gone = |output: &Output| {
        if let Output::KernelUpdate(update) = output {
            update.gone.len()
        } else {
            0
        }
    };
    assert_eq!(
        outputs.iter().map(gone).sum::<usize>(),
        2,
        "only the half-made links go"
    );
    assert_eq!([again.held("wired"), again.held("finished")], kept);
    assert!(again.held("half-made").is_empty());
}

#[test]
fn with_the_state_lost_the_address_of_a_running_container_is_claimed_again() {
    let mut bench = Bench::new();
    let running = Ipv4Addr::new(10, 32, 0, 1);
    bench.links(&[standing("old", true, Some(running))]);
    bench.quiet();
    assert_eq!(bench.held("old"), [running]);
    assert!(
        !bench.node.status(bench.now).ready,
        "a running container is a trace of a cluster"
    );
    bench.call(Request::Found { force: false });
    bench.quiet();
    bench.attached("new");
    assert_ne!(bench.held("new"), [running]);
    assert_eq!(bench.node.status(bench.now).attachments.len(), 2);
}

#[test]
fn an_address_that_was_reassigned_just_before_a_crash_has_one_owner_afterwards() {
    let mut bench = Bench::new();
    bench.attached("first");
    let address = bench.held("first")[0];
    // The address of the first container is given to the second, and the router crashes before the
    // kernel is changed.
    bench.call(Request::Detach {
        id: Some("first".into()),
        netns: "/run/netns/first".into(),
        netns_inode: None,
    });
    bench.quiet();
    bench.call(Request::Attach(Attach {
        addresses: vec![format!("{address}/24")],
        ..attach("second")
    }));
    bench.quiet();
    assert_eq!(bench.held("second"), [address]);
    let mut again = Bench::with(State::decode(&bench.node.state().encode()).unwrap());
    again.links(&[standing("first", true, Some(address))]);
    again.quiet();
    assert_eq!(
        (again.held("first"), again.held("second")),
        (vec![address], vec![])
    );
    again.attached("third");
    assert_ne!(again.held("third"), [address]);
}

#[test]
fn the_address_of_an_attachment_cannot_be_released_under_it() {
    let mut bench = Bench::new();
    bench.attached("c1");
    let held = bench.held("c1");
    bench.call(Request::IpamRelease {
        id: "c1".into(),
        cidr: None,
    });
    assert_eq!(words(&bench.quiet()), ["no"]);
    assert_eq!(bench.held("c1"), held);
}

#[test]
fn attaching_again_answers_the_same_and_other_addresses_are_refused() {
    let mut bench = Bench::new();
    bench.attached("c1");
    let first = bench.held("c1");
    bench.attached("c1");
    assert_eq!(bench.held("c1"), first);
    bench.call(Request::Attach(Attach {
        addresses: vec!["10.32.0.77/24".into()],
        ..attach("c1")
    }));
    assert_eq!(words(&bench.quiet()), ["no"]);
    assert_eq!(bench.held("c1"), first);
}

mod default_routes;
mod discovery;
mod docker;
mod following;
mod full_record;
mod host;
mod leases;
mod membership;
mod metrics;
mod names;
mod networks;
mod pod_updates;
mod pods;
mod policies;
mod reading;
mod serving;
mod unreadable_policies;
mod versions;
mod vips;

/// Otherwise a peer could dial it again and keep its record.
#[test]
fn a_router_that_has_left_accepts_no_connections() {
    let mut bench = Bench::new();
    let caller = Connected::tcp("10.99.0.2:40000".parse().unwrap(), None);
    assert!(bench.node.accept(caller, bench.now).is_some());
    bench.call(Request::Reset { force: true });
    assert!(words(&bench.quiet()).contains(&"leave"));
    bench.node.leave(bench.now);
    assert_eq!(bench.node.accept(caller, bench.now), None);
}

#[test]
fn a_router_that_is_no_gateway_refuses_a_target_over_quic_and_says_what_to_do() {
    let mut bench = Bench::new();
    bench.call(Request::PeerAdd {
        peers: vec!["far".into(), "quic://far".into()],
        replace: false,
    });
    let refusal = |output| {
        if let Output::Reply(_, Err(error)) = output {
            Some(error)
        } else {
            None
        }
    };
    let refused = bench.quiet().into_iter().find_map(refusal).unwrap();
    assert_eq!(refused.code, ErrorCode::Failed);
    assert!(
        refused.message.contains("quic://far:6783") && refused.message.contains("`gateway`"),
        "{refused:?}"
    );
    assert!(bench.node.status(bench.now).targets.is_empty());
}

#[test]
fn a_router_of_another_version_and_a_missing_secret_are_problems() {
    let mut bench = Bench::new();
    bench.assert_problem(Code::NoSecret);
    bench.call(Request::PeerAdd {
        peers: vec!["10.99.0.2".into()],
        replace: false,
    });
    for output in bench.drain() {
        let Output::Transport(weft_gossip::Output::Dial { connection, .. }) = output else {
            continue;
        };
        let connected = Connected::tcp("10.99.0.2:6783".parse().unwrap(), None);
        bench.node.handle_transport(
            Input::Dialed {
                connection,
                connected,
            },
            bench.now,
        );
        let bytes = b"WEFT\0\x01\0\x01\0\0\0\0".to_vec();
        bench
            .node
            .handle_transport(Input::Received { connection, bytes }, bench.now);
    }
    assert_eq!(
        bench.assert_problem(Code::VersionMismatch).subject,
        "10.99.0.2:6783"
    );
}

#[test]
fn one_failed_dial_is_not_reported_as_a_problem() {
    let mut bench = Bench::new();
    let mut dials = 0;
    bench.call(Request::PeerAdd {
        peers: vec!["10.99.0.2".into()],
        replace: false,
    });
    while dials < 3 {
        for output in bench.drain() {
            let Output::Transport(weft_gossip::Output::Dial { connection, .. }) = output else {
                continue;
            };
            let error = "Connection refused".into();
            bench
                .node
                .handle_transport(Input::DialFailed { connection, error }, bench.now);
            dials += 1;
            let problems = bench.node.status(bench.now).problems;
            let is_reported = problems
                .iter()
                .any(|problem| problem.code == Code::TargetUnreachable);
            assert!(
                dials == 2 || is_reported != (dials == 1),
                "after {dials} dials: {problems:?}"
            );
        }
        bench.now = bench.node.poll_timeout().unwrap().max(bench.now);
        bench.node.handle_timeout(bench.now);
    }
}

//! Tests of the calls of the CNI plugin.

use weft_api::{
    CniAdd, CniAttached, CniLease, CniName, CniRoute, FixedAddress, PodAddresses, PodName, Response,
};
use weft_fastpath::ContainerLink;

use super::*;

fn name(container: &str) -> CniName {
    CniName {
        container: container.into(),
        ifname: "eth0".into(),
    }
}

pub(super) fn add(container: &str) -> CniAdd {
    CniAdd {
        name: name(container),
        network: "weft".into(),
        runtime: None,
        netns: format!("/run/netns/{container}"),
        bridge: None,
        mtu: None,
        mac: None,
        hairpin: true,
        ports: Vec::new(),
        addresses: Vec::new(),
        subnet: None,
        gateway: None,
        routes: None,
        ip_masq: true,
        timeout_ms: 5_000,
        pod: None,
        pod_uid: None,
        names: Vec::new(),
    }
}

fn replies(outputs: &[Output]) -> Vec<Result<Response, ApiError>> {
    let reply = |output: &Output| {
        let Output::Reply(_, result) = output else {
            return None;
        };
        Some(result.clone())
    };
    outputs.iter().filter_map(reply).collect()
}

impl Bench {
    /// Requests a pod and returns the link for the reconciler to create.
    pub(super) fn pod(&mut self, add: CniAdd) -> (CallId, Option<ContainerLink>) {
        let call = self.call(Request::CniAdd(Box::new(add)));
        let link = self.quiet().into_iter().find_map(|output| {
            let Output::Connect(_, link) = output else {
                return None;
            };
            Some(*link)
        });
        (call, link)
    }

    fn wired(&mut self, add: CniAdd) -> CniAttached {
        let (call, _) = self.pod(add);
        self.node
            .handle_kernel(KernelReport::Attached(call, Ok(())), self.now);
        match replies(&self.quiet()).pop() {
            Some(Ok(Response::CniAttached(attached))) => *attached,
            other => panic!("{other:?}"),
        }
    }

    /// Returns why no pod can be connected now, if there is a reason.
    fn obstacle(&mut self) -> Option<String> {
        self.call(Request::CniStatus { addresses: true });
        replies(&self.quiet())
            .pop()
            .unwrap()
            .err()
            .map(|error| error.message)
    }
}

#[test]
fn the_first_pod_gives_the_host_an_address_which_is_the_gateway_of_all() {
    let mut bench = Bench::new();
    let first = bench.wired(add("c1"));
    assert_eq!(first.gateway, Some("10.32.0.1".parse().unwrap()));
    assert_eq!(first.addresses, ["10.32.0.2/24".parse().unwrap()]);
    assert_eq!(
        first.routes,
        [CniRoute {
            dst: "0.0.0.0/0".into(),
            gw: Some("10.32.0.1".into())
        }]
    );
    let (_, link) = bench.pod(add("c2"));
    assert_eq!(
        link.unwrap().default_routes,
        [(
            "0.0.0.0/0".parse().unwrap(),
            Some("10.32.0.1".parse().unwrap())
        )]
    );
    assert_eq!(
        bench.node.status(bench.now).exposed,
        ["10.32.0.1/24".parse().unwrap()]
    );
    assert!(bench.node.state().host.outward);
}

#[test]
fn a_podman_container_gets_external_access_and_does_not_expose_its_host() {
    let mut bench = Bench::new();
    bench.wired(CniAdd {
        network: weft_api::PODMAN_NETWORK.to_owned(),
        ..add("c1")
    });
    assert!(bench.node.state().host.outward);
    assert!(bench.node.status(bench.now).exposed.is_empty());
}

#[test]
fn a_cni_network_with_the_name_of_a_runtime_stays_one_of_cni() {
    for network in [weft_api::PODMAN_NETWORK, weft_api::DOCKER_NETWORK] {
        let mut bench = Bench::new();
        bench.wired(CniAdd {
            network: network.to_owned(),
            runtime: Some(weft_api::Runtime::Cni),
            ..add("c1")
        });
        assert!(!bench.node.status(bench.now).exposed.is_empty());
        let saved = State::decode(&bench.node.state().encode()).unwrap();
        assert!(saved.attachments[0].is_of_cni(), "{network}");
    }
}

#[test]
fn the_docker_plugin_of_version_0_1_is_recognised() {
    let mut bench = Bench::new();
    bench.wired(CniAdd {
        network: "docker".to_owned(),
        netns: "docker/0123456789ab".to_owned(),
        ..add("c1")
    });
    let saved = State::decode(&bench.node.state().encode()).unwrap();
    assert!(saved.attachments[0].is_docker());
}

#[test]
fn after_a_range_change_old_and_new_pods_have_a_gateway_and_masquerade() {
    let mut bench = Bench::new();
    bench.wired(add("old"));
    let mut state = bench.node.state();
    let earlier = |host: &str| vec![format!("10.99.0.{host}/24").parse().unwrap()];
    let saved = state.ipam.as_mut().unwrap();
    (saved.range, saved.leases) = ("10.99.0.0/24".parse().unwrap(), Vec::new());
    state.host.exposed = earlier("1");
    Arc::make_mut(&mut state.attachments[0]).addresses = earlier("2");
    let mut bench = Bench::with(state);
    assert_eq!(
        bench.wired(add("new")).gateway,
        Some("10.32.0.1".parse().unwrap())
    );
    assert_eq!(
        bench.wired(add("old")).gateway,
        Some("10.99.0.1".parse().unwrap())
    );
    let masquerade = bench.node.desired_host().rules.masquerade.unwrap();
    assert_eq!(masquerade.earlier, ["10.99.0.0/24".parse().unwrap()].into());
}

#[test]
fn with_a_prefix_every_address_has_an_ipv6_address_beside_it() {
    let range = "10.32.0.0/24".parse().unwrap();
    let ipv6 = Ipv6Addresses {
        prefix: "fd00:32::/96".parse().unwrap(),
        range,
    };
    let mut bench = Bench::of(State::default(), None, Some(ipv6));
    let pod = bench.wired(add("c1"));
    assert_eq!(
        pod.addresses,
        ["10.32.0.2/24", "fd00:32::a20:2/120"].map(|net| net.parse().unwrap())
    );
    assert_eq!(pod.gateway6, Some("fd00:32::a20:1".parse().unwrap()));
    assert_eq!(
        pod.routes[1],
        CniRoute {
            dst: "::/0".into(),
            gw: Some("fd00:32::a20:1".into())
        }
    );
    let status = bench.node.status(bench.now);
    assert_eq!(
        status.exposed,
        [
            "10.32.0.1/24".parse().unwrap(),
            "fd00:32::a20:1/120".parse().unwrap()
        ]
    );
    assert_eq!(status.attachments[0].addresses, pod.addresses);
    let host = bench.node.desired_host();
    assert_eq!(
        host.links.addresses.len(),
        3,
        "the third is that of the DNS server"
    );
    assert_eq!(
        host.rules.masquerade6.unwrap().range.to_string(),
        "fd00:32::a20:0/120"
    );
    let spoof_check = host.rules.spoof_checks.into_values().next().unwrap();
    assert!(
        spoof_check
            .addresses
            .contains(&"fd00:32::a20:2".parse().unwrap()),
        "{spoof_check:?}"
    );

    // An address outside the range gets no IPv6 counterpart, and neither does an external gateway.
    let strange = CniAdd {
        addresses: vec!["192.0.2.7/24".into()],
        gateway: Some("192.0.2.1".into()),
        ..add("c2")
    };
    let link = bench.pod(strange).1.unwrap();
    assert_eq!(link.addresses.len(), 1);
    assert!(
        link.default_routes
            .iter()
            .all(|(net, _)| net.addr().is_ipv4())
    );
}

#[test]
fn a_host_that_will_have_pods_is_prepared_for_them_but_founds_no_cluster_alone() {
    let mut bench = Bench::new();
    for _ in 0..3 {
        bench.call(Request::CniInstalled);
        assert!(
            words(&bench.quiet()).contains(&"no"),
            "the spooled request stays until there is an address"
        );
        assert!(bench.node.status(bench.now).exposed.is_empty());
    }
    assert!(bench.node.desired_host().rules.masquerade.is_some());
    bench.wired(add("c1"));
    bench.call(Request::CniInstalled);
    assert_eq!(words(&bench.quiet()), ["yes"]);
}

#[test]
fn the_hosts_own_address_is_announced_immediately() {
    let mut bench = Bench::new();
    bench.call(Request::Expose { cidr: None });
    bench.quiet();
    assert_eq!(bench.node.peers.network.all_endpoints().count(), 1);
    bench.call(Request::Hide);
    bench.quiet();
    assert!(
        bench
            .node
            .peers
            .network
            .all_endpoints()
            .all(|(.., endpoint)| !endpoint.is_exposed)
    );
}

#[test]
fn a_pod_gets_its_routes_mac_and_mtu_and_keeps_them_over_a_restart() {
    let mut bench = Bench::new();
    let request = CniAdd {
        mtu: Some(1300),
        mac: Some("02:11:22:33:44:55".into()),
        hairpin: false,
        addresses: vec!["10.32.0.77".into()],
        gateway: Some("10.32.0.9".into()),
        routes: Some(vec![
            CniRoute {
                dst: "10.99.1.0/24".into(),
                gw: None,
            },
            CniRoute {
                dst: "10.98.0.0/16".into(),
                gw: Some("10.32.0.8".into()),
            },
        ]),
        ..add("c1")
    };
    let (call, link) = bench.pod(request);
    let link = link.unwrap();
    assert_eq!(
        (link.mtu, link.hairpin, link.default_routes.len()),
        (1300, false, 0)
    );
    let via = |text: &str| Some(text.parse().unwrap());
    let routes = [("10.99.1.0/24", "10.32.0.9"), ("10.98.0.0/16", "10.32.0.8")];
    assert_eq!(
        link.routes,
        routes.map(|(net, by)| (net.parse().unwrap(), via(by)))
    );
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    bench.quiet();
    let again = Bench::with(State::decode(&bench.node.state().encode()).unwrap());
    let port = again
        .node
        .desired_host()
        .links
        .ports
        .into_values()
        .next()
        .unwrap();
    assert_eq!((port.mtu, port.hairpin), (1300, false));
}

#[test]
fn a_pod_is_shown_with_its_name_in_kubernetes_as_long_as_it_is_there() {
    let called = |name: &str| {
        Some(PodName {
            namespace: "default".into(),
            name: name.into(),
        })
    };
    let mut bench = Bench::new();
    bench.wired(CniAdd {
        pod: called("web-0"),
        ..add("c1")
    });
    bench.wired(CniAdd {
        pod: called(&"x".repeat(300)),
        ..add("c2")
    });
    let names = |bench: &Bench| {
        bench
            .node
            .status(bench.now)
            .attachments
            .into_iter()
            .map(|a| a.pod)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        names(&bench),
        [called("web-0"), None],
        "a name that Kubernetes would refuse is not kept"
    );
    let mut again = Bench::with(State::decode(&bench.node.state().encode()).unwrap());
    assert_eq!(names(&again), [called("web-0"), None]);
    again.call(Request::CniDel(name("c1")));
    again.quiet();
    assert_eq!(names(&again), [None]);
}

#[test]
fn invalid_requests_are_refused_before_anything_is_changed() {
    for bad in [
        CniAdd {
            bridge: Some("cni0".into()),
            ..add("c1")
        },
        CniAdd {
            mtu: Some(9000),
            ..add("c1")
        },
        CniAdd {
            mtu: Some(100),
            ..add("c1")
        },
        CniAdd {
            mac: Some("ff:ff:ff:ff:ff:ff".into()),
            ..add("c1")
        },
        CniAdd {
            mac: Some("mac".into()),
            ..add("c1")
        },
        CniAdd {
            gateway: Some("fd00::1".into()),
            ..add("c1")
        },
        CniAdd {
            addresses: vec!["10.32.0.9/33".into()],
            ..add("c1")
        },
        CniAdd {
            addresses: vec!["fd00::9/64".into()],
            ..add("c1")
        },
        CniAdd {
            subnet: Some("10.32.0.0/40".into()),
            ..add("c1")
        },
        CniAdd {
            routes: Some(vec![CniRoute {
                dst: "all".into(),
                gw: None,
            }]),
            ..add("c1")
        },
    ] {
        let mut bench = Bench::new();
        bench.call(Request::CniAdd(Box::new(bad)));
        let outputs = bench.quiet();
        let error = replies(&outputs).pop().unwrap().unwrap_err();
        assert_eq!(error.code, ErrorCode::Usage, "{error}");
        assert!(
            !words(&outputs).contains(&"attach") && bench.node.status(bench.now).exposed.is_empty()
        );
    }
}

#[test]
fn an_address_that_no_host_can_have_is_refused_however_it_is_asked_for() {
    for bad in [
        "0.0.0.0",
        "0.1.2.3/8",
        "127.0.0.1",
        "127.8.8.8/8",
        "224.0.0.1",
        "255.255.255.255",
        "250.1.1.1",
    ] {
        let lease = CniLease {
            name: name("c1"),
            network: "weft".into(),
            address: Some(bad.into()),
            subnet: None,
            timeout_ms: 5_000,
        };
        for request in [
            Request::CniAdd(Box::new(CniAdd {
                addresses: vec![bad.into()],
                ..add("c1")
            })),
            Request::CniLease(lease),
            Request::Attach(Attach {
                addresses: vec![bad.into()],
                ..attach("c1")
            }),
            Request::IpamClaim {
                id: "c1".into(),
                cidr: bad.into(),
                timeout_ms: 5_000,
            },
            Request::Expose {
                cidr: Some(bad.into()),
            },
        ] {
            let mut bench = Bench::new();
            bench.call(request.clone());
            let error = replies(&bench.quiet()).pop().unwrap().unwrap_err();
            assert!(
                error.code == ErrorCode::Failed && error.message.contains(bad),
                "{request:?}: {error}"
            );
            assert!(bench.held("c1").is_empty() && bench.node.state().host.leases.is_empty());
        }
    }
}

#[test]
fn a_pod_deleted_while_it_is_added_is_never_attached() {
    // It is deleted while it waits for a gateway, then while it waits for an address.
    for routes in [None, Some(Vec::new())] {
        let mut bench = Bench::of(State::default(), Some(3), None);
        bench.call(Request::CniAdd(Box::new(CniAdd {
            routes,
            ..add("c1")
        })));
        assert!(
            !words(&bench.drain()).contains(&"no"),
            "it waits for addresses"
        );
        bench.call(Request::CniDel(name("c1")));
        let outputs = bench.quiet();
        let (refused, done): (Vec<_>, Vec<_>) =
            replies(&outputs).into_iter().partition(Result::is_err);
        assert_eq!((refused.len(), done.len()), (1, 1));
        bench.now += Duration::from_secs(10);
        assert!(!words(&bench.quiet()).contains(&"attach") && bench.held("c1").is_empty());
    }
    let mut bench = Bench::new();
    let (call, link) = bench.pod(add("c2"));
    assert!(link.is_some());
    bench.call(Request::CniDel(name("c2")));
    let outputs = bench.quiet();
    assert!(words(&outputs).contains(&"detach"), "{:?}", words(&outputs));
    bench
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
    assert_eq!(words(&bench.quiet()), ["no"]);
    assert!(bench.held("c2").is_empty());
    assert!(bench.node.status(bench.now).attachments.is_empty());
}

#[test]
fn a_delete_is_answered_after_the_link_is_removed_and_can_be_repeated() {
    let mut bench = Bench::new();
    bench.wired(add("c1"));
    bench.call(Request::CniDel(name("c1")));
    assert_eq!(words(&bench.quiet()), ["detach", "persist"]);
    bench.applied(None);
    assert_eq!(words(&bench.drain()), ["yes"]);
    assert!(bench.held("c1").is_empty());
    for _ in 0..3 {
        bench.call(Request::CniDel(name("c1")));
        assert_eq!(words(&bench.quiet()), ["yes"]);
    }
}

#[test]
fn an_old_list_of_links_does_not_bring_a_deleted_pod_back() {
    let mut bench = Bench::new();
    bench.links(&[]);
    bench.wired(add("c1"));
    let looked = standing("c1", true, Some(Ipv4Addr::new(10, 32, 0, 2)));
    bench.call(Request::CniDel(name("c1")));
    bench.quiet();
    bench.links(&[looked]);
    bench.quiet();
    assert!(bench.held("c1").is_empty() && bench.node.status(bench.now).attachments.is_empty());
}

#[test]
fn garbage_collection_removes_only_what_its_network_no_longer_uses() {
    let mut bench = Bench::new();
    bench.attached("mine");
    for (container, network) in [("a", "weft"), ("b", "weft"), ("c", "other")] {
        bench.wired(CniAdd {
            network: network.into(),
            ..add(container)
        });
        let lease = CniLease {
            name: name(container),
            network: network.into(),
            address: None,
            subnet: None,
            timeout_ms: 5_000,
        };
        bench.call(Request::CniLease(lease));
        bench.quiet();
    }
    bench.call(Request::CniGc {
        network: "weft".into(),
        valid: vec![name("a")],
    });
    bench.quiet();
    let left: Vec<String> = bench
        .node
        .status(bench.now)
        .attachments
        .into_iter()
        .map(|a| a.id)
        .collect();
    assert_eq!(left, ["a", "c", "mine"]);
    assert!(bench.held("b").is_empty() && bench.held("b/eth0").is_empty());
    assert!(!bench.held("a/eth0").is_empty() && !bench.held("c/eth0").is_empty());
    bench.call(Request::CniGc {
        network: "weft".into(),
        valid: Vec::new(),
    });
    bench.quiet();
    assert!(bench.held("a").is_empty() && !bench.held("c").is_empty());
}

#[test]
fn with_no_address_left_the_reply_to_a_pod_is_not_now() {
    let mut bench = Bench::new();
    assert_eq!(bench.obstacle(), None, "a pod waits for the bridge");
    bench.applied(Some((Component::Bridge, "no bridge")));
    assert!(
        bench
            .obstacle()
            .is_some_and(|text| text.contains("no bridge"))
    );
    bench.applied(None);
    assert_eq!(bench.obstacle(), None);
    for number in 0..254 {
        bench.call(Request::IpamAllocate {
            id: format!("i{number}"),
            cidr: None,
            timeout_ms: 1_000,
        });
        bench.drain();
        bench.node.handle_persisted(Ok(()), bench.now);
    }
    bench.quiet();
    let problem = bench.assert_problem(Code::RangeFull);
    assert!(
        bench
            .obstacle()
            .is_some_and(|text| text.starts_with(&problem.message))
    );
    assert!(
        bench.node.status(bench.now).ready,
        "the running pods are served"
    );
    bench.call(Request::CniAdd(Box::new(add("c1"))));
    let error = replies(&bench.quiet()).pop().unwrap().unwrap_err();
    assert_eq!(error.code, ErrorCode::NotNow, "{error}");
}

#[test]
fn a_check_fails_for_a_pod_that_is_not_attached() {
    let mut bench = Bench::new();
    bench.call(Request::CniCheck(name("c1")));
    assert_eq!(words(&bench.quiet()), ["no"]);
    bench.wired(add("c1"));
    bench.call(Request::CniCheck(name("c1")));
    assert_eq!(
        replies(&bench.quiet()),
        [Ok(Response::Addresses(vec!["10.32.0.2/24".into()]))]
    );
    bench.links(&[]);
    bench.quiet();
    bench.call(Request::CniCheck(name("c1")));
    assert_eq!(words(&bench.quiet()), ["no"], "its namespace has vanished");
    assert!(bench.node.state().attachments.is_empty());
}

impl Bench {
    /// Gives these pods the static IP that is reserved under the name `shop/db`.
    fn set_fixed(&mut self, cluster: &str, pods: &[&str], strict: bool) {
        let fixed = |pod: &&str| {
            (
                format!("shop/{pod}"),
                FixedAddress {
                    name: "shop/db".into(),
                    strict,
                },
            )
        };
        let fixed = pods.iter().map(fixed).collect();
        self.call(Request::SetPodAddresses(PodAddresses {
            cluster: cluster.into(),
            fixed,
            ..PodAddresses::default()
        }));
        self.quiet();
    }

    /// Starts a pod of the namespace `shop`, and returns its address.
    fn start_pod(&mut self, name: &str) -> Option<String> {
        let pod = Some(PodName {
            namespace: "shop".into(),
            name: name.into(),
        });
        let (call, link) = self.pod(CniAdd {
            pod,
            timeout_ms: 3_000,
            ..add(name)
        });
        let address = link?.addresses[0].to_string();
        self.node
            .handle_kernel(KernelReport::Attached(call, Ok(())), self.now);
        self.quiet();
        Some(address)
    }

    fn end_pod(&mut self, container: &str) {
        self.call(Request::CniDel(name(container)));
        self.quiet();
    }
}

#[test]
fn a_static_ip_goes_only_to_the_next_pod_of_its_name() {
    let mut bench = Bench::new();
    bench.set_fixed("ours", &["db"], false);
    let first = bench.start_pod("db").unwrap();
    bench.end_pod("db");
    // More than the allocator remembers as just released.
    for _ in 0..300 {
        assert_ne!(bench.start_pod("other").unwrap(), first);
        bench.end_pod("other");
    }
    bench.set_fixed("another cluster", &["db"], false);
    assert_ne!(bench.start_pod("db").unwrap(), first);
    bench.end_pod("db");
    bench.set_fixed("ours", &["db"], false);
    assert_eq!(bench.start_pod("db").unwrap(), first);
}

#[test]
fn while_its_address_is_in_use_a_pod_waits_and_only_one_that_insists_does_so_for_ever() {
    for strict in [false, true] {
        let mut bench = Bench::new();
        bench.set_fixed("ours", &["old", "new"], strict);
        let old = bench.start_pod("old");
        assert_eq!(bench.start_pod("new"), None);
        bench.now += Duration::from_secs(31);
        let new = bench.start_pod("new");
        assert!(new != old && new.is_none() == strict, "{new:?}");
        bench.end_pod("old");
        bench.end_pod("new");
        assert_eq!(bench.start_pod("new"), new.or(old));
    }
}

#[test]
fn a_reservation_ends_after_a_day_without_a_pod() {
    let mut bench = Bench::new();
    bench.set_fixed("ours", &["db"], false);
    bench.start_pod("db");
    bench.end_pod("db");
    for (hours, left) in [(0, 1), (23, 1), (1, 0)] {
        bench.now += Duration::from_hours(hours);
        bench.set_fixed("ours", &[], false);
        assert_eq!(
            bench
                .node
                .peers
                .network
                .mesh
                .cluster_entries()
                .readable::<crate::containers::entries::Reservation>()
                .count(),
            left
        );
    }
}

#[test]
fn a_list_of_only_the_local_pods_ends_no_reservation() {
    let mut bench = Bench::new();
    bench.set_fixed("ours", &["db"], false);
    bench.start_pod("db");
    bench.end_pod("db");
    bench.set_fixed("ours", &[], false);
    let local = PodAddresses {
        cluster: "ours".into(),
        only_local: true,
        ..PodAddresses::default()
    };
    for _ in 0..2 {
        bench.now += Duration::from_hours(25);
        bench.call(Request::SetPodAddresses(local.clone()));
        bench.quiet();
    }
    // The pod may have run on another node until now.
    bench.set_fixed("ours", &[], false);
    assert_eq!(
        bench
            .node
            .peers
            .addresses
            .allocator
            .as_ref()
            .unwrap()
            .reserved(),
        1
    );
}

#[test]
fn the_problems_of_weft_kube_are_those_of_the_router() {
    let mut bench = Bench::new();
    let problems = |code| {
        vec![weft_api::Problem::error(
            code, "subject", "message", "remedy",
        )]
    };
    bench.call(Request::SetProblems {
        problems: problems(Code::ServiceCidrOverlap),
    });
    let pods = PodAddresses {
        problems: problems(Code::InvalidAnnotation),
        ..PodAddresses::default()
    };
    bench.call(Request::SetPodAddresses(pods));
    bench.assert_problem(Code::ServiceCidrOverlap);
    bench.assert_problem(Code::InvalidAnnotation);
}

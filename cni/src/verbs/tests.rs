//! Runs the verbs against scripted responses and checks the order of their requests.

use std::collections::VecDeque;

use serde_json::json;
use weft_api::{ApiError, CniAdd, CniAttached, CniName, CniRoute, PendingOperation, Request};

use super::*;
use crate::{
    call::{CniCall, Environment, NetConf, Verb},
    response::Response,
    result::CniResult,
    run_ipam, run_net,
    system::{InterfaceState, KernelRoute, System},
    version::Version,
};

#[derive(Default)]
struct Fake {
    /// The router's responses in order. When they run out, the router is not running.
    answers: VecDeque<Result<Response, ApiError>>,
    /// The delegated plugin's responses in order.
    plugins: VecDeque<Result<Option<CniResult>, Error>>,
    actual: Option<InterfaceState>,
    read_only: bool,
    /// How many times a verb may wait for the router.
    retries: usize,
    log: Vec<String>,
    last: Option<CniAdd>,
}

impl Fake {
    fn answer(&mut self) -> Result<Response, ApiError> {
        self.answers
            .pop_front()
            .unwrap_or_else(|| Err(ApiError::no_router("no router answers")))
    }
}

impl System for Fake {
    type Namespace = ();

    fn send(&mut self, request: &Request) -> Result<Response, ApiError> {
        let request = serde_json::to_value(request).unwrap();
        self.log
            .push(format!("ask {}", request["verb"].as_str().unwrap()));
        self.answer()
    }

    fn wait_for_router(&mut self) -> bool {
        self.retries = self.retries.saturating_sub(1);
        self.retries > 0
    }

    fn open(&mut self, netns: &str) -> Result<(), Error> {
        if netns.contains("missing") {
            return Err(Error::environment("CNI_NETNS: no network namespace"));
        }
        self.log.push("open".into());
        Ok(())
    }

    fn send_add(&mut self, add: CniAdd, (): ()) -> Result<Response, Error> {
        self.log.push("attach".into());
        self.last = Some(add);
        Ok(self.answer()?)
    }

    fn delegate(&mut self, plugin: &str, verb: Verb) -> Result<Option<CniResult>, Error> {
        self.log.push(format!("{plugin} {}", verb.as_str()));
        self.plugins.pop_front().unwrap_or(Ok(None))
    }

    fn store_pending(&mut self, operation: &PendingOperation) -> Result<(), Error> {
        self.log.push(format!("leave {}", operation.file()));
        if self.read_only {
            Err(Error::try_again("read-only"))
        } else {
            Ok(())
        }
    }

    fn replay_pending(&mut self, _: &PendingOperation) -> Result<(), Error> {
        Ok(())
    }

    fn host_has(&mut self, interface: &str) -> Result<bool, Error> {
        Ok(["weft", "wv1"].contains(&interface))
    }

    fn inspect(&mut self, (): (), _: &str) -> Result<Option<InterfaceState>, Error> {
        self.log.push("inspect".into());
        Ok(self.actual.clone())
    }
}

fn call(verb: Verb) -> CniCall {
    let environment = Environment {
        container: Some("c1".into()),
        netns: Some("/run/netns/c1".into()),
        ifname: Some("eth0".into()),
        ..Environment::default()
    };
    CniCall::parse(verb, &environment).unwrap()
}

fn conf(extra: serde_json::Value) -> NetConf {
    let mut conf = json!({"cniVersion": "1.1.0", "name": "weft", "type": "weft-net"});
    conf.as_object_mut()
        .unwrap()
        .extend(extra.as_object().unwrap().clone());
    NetConf::parse(conf.to_string().as_bytes()).unwrap()
}

fn attached() -> Response {
    Response::CniAttached(Box::new(only_ipv4()))
}

/// The same pod in a cluster with IPv6 addresses.
fn attached_twice() -> Response {
    let mut attached = only_ipv4();
    attached
        .addresses
        .push("fd00:32::a20:5/108".parse().unwrap());
    attached.gateway6 = Some("fd00:32::a20:1".parse().unwrap());
    attached.routes.push(CniRoute {
        dst: "::/0".into(),
        gw: Some("fd00:32::a20:1".into()),
    });
    Response::CniAttached(Box::new(attached))
}

fn only_ipv4() -> CniAttached {
    CniAttached {
        bridge: "weft".into(),
        bridge_mac: "0e:00:00:00:00:01".into(),
        host_interface: "wv1".into(),
        host_mac: "02:58:0a:20:00:05".into(),
        mac: "0a:58:0a:20:00:05".into(),
        mtu: 1450,
        addresses: vec!["10.32.0.5/12".parse().unwrap()],
        gateway: Some("10.32.0.1".parse().unwrap()),
        gateway6: None,
        routes: vec![CniRoute {
            dst: "0.0.0.0/0".into(),
            gw: Some("10.32.0.1".into()),
        }],
    }
}

fn system(answers: impl IntoIterator<Item = Result<Response, ApiError>>) -> Fake {
    Fake {
        answers: answers.into_iter().collect(),
        ..Fake::default()
    }
}

#[test]
fn an_add_names_bridge_host_veth_and_pod_end_in_that_order() {
    let mut system = system([Ok(attached())]);
    let outcome = run_net(&call(Verb::Add), &conf(json!({})), &mut system)
        .unwrap()
        .unwrap();
    assert_eq!(
        outcome.document(Version::V1_0_0),
        concat!(
            r#"{"cniVersion":"1.0.0","interfaces":[{"name":"weft","mac":"0e:00:00:00:00:01"},"#,
            r#"{"name":"wv1","mac":"02:58:0a:20:00:05"},"#,
            r#"{"name":"eth0","mac":"0a:58:0a:20:00:05","sandbox":"/run/netns/c1"}],"#,
            r#""ips":[{"interface":2,"address":"10.32.0.5/12","gateway":"10.32.0.1"}],"#,
            r#""routes":[{"dst":"0.0.0.0/0","gw":"10.32.0.1"}]}"#
        )
    );
    let asked = system.last.unwrap();
    assert_eq!(
        (asked.hairpin, asked.ip_masq, asked.routes),
        (true, true, None)
    );
}

#[test]
fn a_dual_stack_add_returns_a_gateway_and_default_route_per_family() {
    let both = [
        r#""ips":[{"interface":2,"address":"10.32.0.5/12","gateway":"10.32.0.1"},"#,
        r#"{"interface":2,"address":"fd00:32::a20:5/108","gateway":"fd00:32::a20:1"}],"#,
        r#""routes":[{"dst":"0.0.0.0/0","gw":"10.32.0.1"},{"dst":"::/0","gw":"fd00:32::a20:1"}]"#,
    ];
    let given = json!({
        "ips": [{"address": "10.32.0.5/12", "gateway": "10.32.0.1"}],
        "routes": [{"dst": "0.0.0.0/0", "gw": "10.32.0.1"}],
    });
    for ipam in ["", "host-local"] {
        let mut system = system([Ok(attached_twice())]);
        system
            .plugins
            .push_back(Ok(Some(CniResult::parse(&given).unwrap())));
        let conf = conf(json!({"ipam": {"type": ipam}}));
        let outcome = run_net(&call(Verb::Add), &conf, &mut system)
            .unwrap()
            .unwrap();
        let document = outcome.document(Version::V1_0_0);
        assert!(document.contains(&both.concat()), "{ipam}: {document}");
    }
}

#[test]
fn a_chained_add_keeps_prev_result_and_offsets_interface_indexes() {
    let previous = json!({
        "interfaces": [{"name": "net0", "sandbox": "/run/netns/c1", "pciID": "1"}],
        "ips": [{"address": "192.0.2.1/24", "interface": 0}],
    });
    let mut system = system([Ok(attached())]);
    let conf = conf(json!({"prevResult": previous}));
    let outcome = run_net(&call(Verb::Add), &conf, &mut system)
        .unwrap()
        .unwrap();
    let document = outcome.document(Version::V1_1_0);
    assert!(
        document.contains(r#"{"name":"net0","sandbox":"/run/netns/c1","pciID":"1"}"#),
        "{document}"
    );
    assert_eq!(
        outcome
            .ips
            .iter()
            .map(|ip| ip.interface)
            .collect::<Vec<_>>(),
        [Some(0), Some(3)]
    );
}

#[test]
fn a_failed_add_releases_the_delegated_address() {
    let given = || {
        let value = json!({
            "ips": [{"address": "10.22.0.7/16", "gateway": "10.22.0.1"}],
            "routes": [{"dst": "0.0.0.0/0"}],
        });
        Ok(Some(CniResult::parse(&value).unwrap()))
    };
    let conf = conf(json!({"ipam": {"type": "host-local"}}));
    let mut system = system([Err(ApiError::failed("no"))]);
    system.plugins.push_back(given());
    let error = run_net(&call(Verb::Add), &conf, &mut system).unwrap_err();
    assert_eq!(error.code, 100);
    assert_eq!(
        system.log,
        ["open", "host-local ADD", "attach", "host-local DEL"]
    );
    let asked = system.last.take().unwrap();
    assert_eq!(asked.addresses, ["10.22.0.7/16"]);
    assert_eq!(asked.gateway.as_deref(), Some("10.22.0.1"));

    system.log.clear();
    let six = json!({"ips": [{"address": "fd00::7/64"}]});
    system
        .plugins
        .push_back(Ok(Some(CniResult::parse(&six).unwrap())));
    assert!(
        run_net(&call(Verb::Add), &conf, &mut system)
            .unwrap_err()
            .msg
            .contains("fd00::7/64")
    );
    assert_eq!(
        system.log,
        ["open", "host-local ADD", "host-local DEL"],
        "the router was not even asked"
    );
}

#[test]
fn a_delegated_ipv6_route_is_refused() {
    let given = json!({"ips": [{"address": "10.22.0.7/16"}], "routes": [{"dst": "fd01::/64"}]});
    let given = CniResult::parse(&given).unwrap();
    let mut system = system([Ok(attached())]);
    system.plugins.push_back(Ok(Some(given)));
    let conf = conf(json!({"ipam": {"type": "host-local"}}));
    let error = run_net(&call(Verb::Add), &conf, &mut system).unwrap_err();
    assert!(error.msg.contains("fd01::/64"));
}

#[test]
fn an_add_without_a_router_is_retryable_and_stores_a_pending_deletion() {
    let mut system = Fake::default();
    let error = run_net(&call(Verb::Add), &conf(json!({})), &mut system).unwrap_err();
    assert_eq!(error.code, 11);
    assert_eq!(system.log, ["open", "attach", "leave link-c1%2Feth0"]);
}

#[test]
fn an_add_for_a_missing_namespace_sends_no_request() {
    let mut system = Fake::default();
    let call = CniCall {
        netns: "/run/netns/missing".into(),
        ..call(Verb::Add)
    };
    let conf = conf(json!({"ipam": {"type": "host-local"}}));
    assert_eq!(run_net(&call, &conf, &mut system).unwrap_err().code, 4);
    assert!(system.log.is_empty());
}

#[test]
fn a_delete_without_a_router_is_stored_as_pending_and_succeeds() {
    for answer in [
        ApiError::no_router("down"),
        ApiError::not_now("disk full"),
        ApiError::failed("stuck"),
    ] {
        let mut system = system([Err(answer)]);
        run_net(&call(Verb::Del), &conf(json!({})), &mut system).unwrap();
        assert_eq!(system.log, ["ask cni_del", "leave link-c1%2Feth0"]);
    }
    let mut system = Fake {
        read_only: true,
        ..Fake::default()
    };
    assert_eq!(
        run_net(&call(Verb::Del), &conf(json!({})), &mut system)
            .unwrap_err()
            .code,
        11
    );
}

#[test]
fn a_check_runs_the_ipam_plugin_before_it_enters_the_pod() {
    let mut system = system([Ok(Response::Addresses(Vec::new()))]);
    let conf = conf(json!({"prevResult": {}, "ipam": {"type": "host-local"}}));
    run_net(&call(Verb::Check), &conf, &mut system).unwrap_err();
    let last_steps = ["host-local CHECK", "inspect"].map(String::from);
    assert!(system.log.ends_with(&last_steps), "{:?}", system.log);
}

#[test]
fn a_check_finds_each_thing_that_is_missing() {
    let previous = json!({
        "interfaces": [
            {"name": "weft"}, {"name": "wv1"},
            {"name": "eth0", "mac": "0a:58:0a:20:00:05", "sandbox": "/run/netns/c1"},
        ],
        "ips": [{"interface": 2, "address": "10.32.0.5/12"}],
        "routes": [{"dst": "0.0.0.0/0", "gw": "10.32.0.1"}],
    });
    let good = InterfaceState {
        up: true,
        mac: "0a:58:0a:20:00:05".into(),
        addresses: vec!["10.32.0.5/12".into(), "192.0.2.1/24".into()],
        routes: vec![KernelRoute {
            destination: "0.0.0.0".parse().unwrap(),
            prefix_len: 0,
            gateway: "10.32.0.1".parse().unwrap(),
        }],
    };
    let check = |actual: Option<InterfaceState>, held: &str| {
        let mut system = system([Ok(Response::Addresses(vec![held.into()]))]);
        system.actual = actual;
        run_net(
            &call(Verb::Check),
            &conf(json!({"prevResult": previous})),
            &mut system,
        )
        .map_err(|error| error.msg)
    };
    assert_eq!(check(Some(good.clone()), "10.32.0.5/12"), Ok(None));
    let message = |actual: Option<InterfaceState>, held: &str| check(actual, held).unwrap_err();
    assert!(message(None, "10.32.0.5/12").contains("is not in"));
    assert!(message(Some(good.clone()), "10.32.0.6/12").contains("10.32.0.6/12"));
    assert!(
        message(
            Some(InterfaceState {
                up: false,
                ..good.clone()
            }),
            "10.32.0.5/12"
        )
        .contains("down")
    );
    assert!(
        message(
            Some(InterfaceState {
                mac: "02:00:00:00:00:00".into(),
                ..good.clone()
            }),
            "10.32.0.5/12"
        )
        .contains("MAC")
    );
    assert!(
        message(
            Some(InterfaceState {
                addresses: Vec::new(),
                ..good.clone()
            }),
            "10.32.0.5/12"
        )
        .contains("address")
    );
    assert!(
        message(
            Some(InterfaceState {
                routes: Vec::new(),
                ..good
            }),
            "10.32.0.5/12"
        )
        .contains("route to 0.0.0.0/0")
    );
    let mut system = system([]);
    assert_eq!(
        run_net(&call(Verb::Check), &conf(json!({})), &mut system)
            .unwrap_err()
            .code,
        7
    );
}

#[test]
fn the_status_waits_for_a_router_that_restarts_and_is_50_without_one() {
    let say = |answers: Vec<Result<Response, ApiError>>| {
        let mut system = Fake {
            retries: 10,
            ..system(answers)
        };
        run_net(&call(Verb::Status), &conf(json!({})), &mut system).map_err(|error| error.code)
    };
    let (down, done) = (
        || Err(ApiError::no_router("down")),
        || Ok(Response::Done(Vec::new())),
    );
    assert_eq!(say(vec![done()]), Ok(None));
    assert_eq!(say(vec![down(), down(), done()]), Ok(None));
    assert_eq!(say(vec![]), Err(50));
    assert_eq!(
        say(vec![
            Err(ApiError::not_now("no free address is left")),
            done()
        ]),
        Err(50)
    );
}

#[test]
fn the_ipam_plugin_returns_addresses_and_no_interfaces() {
    let mut system = system([Ok(Response::Addresses(vec!["10.32.0.9/12".into()]))]);
    let conf = conf(json!({
        "ipam": {"type": "weft-ipam", "gateway": "10.32.0.1", "routes": [{"dst": "0.0.0.0/0"}]},
    }));
    let outcome = run_ipam(&call(Verb::Add), &conf, &mut system)
        .unwrap()
        .unwrap();
    assert_eq!(
        outcome.document(Version::V1_0_0),
        concat!(
            r#"{"cniVersion":"1.0.0","ips":[{"address":"10.32.0.9/12","gateway":"10.32.0.1"}],"#,
            r#""routes":[{"dst":"0.0.0.0/0"}]}"#
        )
    );
    assert_eq!(system.log, ["ask cni_lease"]);
}

#[test]
fn one_rejected_address_releases_all_others() {
    let mut system = system([
        Ok(Response::Addresses(vec!["10.32.0.9/12".into()])),
        Err(ApiError::failed("in use")),
        Ok(Response::Done(Vec::new())),
    ]);
    let conf = conf(json!({"runtimeConfig": {"ips": ["10.32.0.9", "10.32.0.10"]}}));
    assert_eq!(
        run_ipam(&call(Verb::Add), &conf, &mut system)
            .unwrap_err()
            .code,
        100
    );
    assert_eq!(
        system.log,
        ["ask cni_lease", "ask cni_lease", "ask cni_release"]
    );
}

#[test]
fn gc_passes_on_the_valid_attachments() {
    let mut system = system([Ok(Response::Done(Vec::new()))]);
    let conf =
        conf(json!({"cni.dev/valid-attachments": [{"containerID": "c1", "ifname": "eth0"}]}));
    run_net(&call(Verb::Gc), &conf, &mut system).unwrap();
    assert_eq!(system.log, ["ask cni_gc"]);
    assert_eq!(
        conf.valid().unwrap(),
        [CniName {
            container: "c1".into(),
            ifname: "eth0".into()
        }]
    );
}

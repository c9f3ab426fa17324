//! Runs the driver against a fake router that records requests. The Docker requests are those of
//! Docker 20.10.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::path::Path;

use weft_api::DockerNetwork;

use super::*;
use crate::link::Placement;
use crate::sandbox::Desired;

/// An endpoint's MAC address and ID, in Docker's format.
const MAC: &str = "02:42:5d:17:0a:01";
const ENDPOINT: &str = "e0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcde";
/// The endpoint's namespace placeholder in the router.
const NETNS: &str = "docker/e0123456789a";

/// A router with a fixed range and one address to allocate.
struct Fake {
    host: DockerHost,
    connects: bool,
    starting: Vec<StoppedContainer>,
    asked: RefCell<Vec<Request>>,
    connected: RefCell<Vec<(DockerAttach, String)>>,
    /// Docker's network, if it answers.
    network: Option<Value>,
    pools: RefCell<PoolUse>,
    sandboxes: RefCell<Sandboxes>,
    /// Whether a sandbox has an interface; `None` before Docker 28.
    has_interface: Option<bool>,
}

impl Fake {
    fn new() -> Self {
        Self {
            host: DockerHost {
                range: "10.32.0.0/12".parse().ok(),
                has_dns: true,
                ..DockerHost::default()
            },
            connects: true,
            starting: Vec::new(),
            asked: RefCell::default(),
            connected: RefCell::default(),
            network: None,
            pools: RefCell::default(),
            sandboxes: RefCell::default(),
            has_interface: None,
        }
    }

    /// Sends a request as Docker does.
    fn docker(&self, method: &str, request: &Value) -> Value {
        answer(method, request.to_string().as_bytes(), self).unwrap()
    }

    /// Connects an endpoint of the network `n1`, and returns the name that Docker is to move.
    fn join(&self, id: &str, sandbox: &str, options: Value) -> Value {
        let mut request = endpoint();
        request["EndpointID"] = json!(id);
        request["Options"] = options;
        self.docker("NetworkDriver.CreateEndpoint", &request);
        let request = json!({"NetworkID": "n1", "EndpointID": id, "SandboxKey": sandbox});
        self.docker("NetworkDriver.Join", &request)["InterfaceName"]["SrcName"].take()
    }

    fn desired(&self, sandbox: &str) -> Desired {
        let taken = self.sandboxes(|sandboxes, now| sandboxes.take(Path::new(sandbox), now));
        taken.unwrap()
    }

    /// The requests that the router received since the last call, except those that only read.
    fn asked(&self) -> Vec<Request> {
        let mut asked = self.asked.take();
        asked.retain(|request| {
            !matches!(
                request,
                Request::DockerHost | Request::DockerMembers { .. } | Request::IpamStopped { .. }
            )
        });
        asked
    }
}

impl System for Fake {
    fn send(&self, request: &Request, _: Duration) -> Result<Response, ApiError> {
        self.asked.borrow_mut().push(request.clone());
        Ok(if *request == Request::DockerHost {
            Response::DockerHost(self.host.clone())
        } else if matches!(
            request,
            Request::IpamAllocate { .. } | Request::IpamClaim { .. }
        ) {
            Response::Addresses(vec!["10.32.5.1/12".to_owned()])
        } else if matches!(request, Request::IpamStopped { .. }) {
            Response::Stopped(self.starting.clone())
        } else {
            Response::Done(Vec::new())
        })
    }

    fn connect(
        &self,
        attach: &DockerAttach,
        name: &str,
        _: Duration,
    ) -> Result<Vec<IpNet>, ApiError> {
        self.connected
            .borrow_mut()
            .push((attach.clone(), name.to_owned()));
        if !self.connects {
            return Err(ApiError::no_router(
                "no router answers on /run/weft/weft.sock",
            ));
        }
        let addresses = ["10.32.5.1/12", "fd00:32::a20:501/108"];
        Ok(addresses.map(|address| address.parse().unwrap()).into())
    }

    fn starting(&self, stopped: Vec<StoppedContainer>) -> Vec<StoppedContainer> {
        stopped
    }

    fn network(&self, _: &str) -> Option<Network> {
        Some(serde_json::from_value(self.network.clone()?).unwrap())
    }

    fn has_subnet_of(&self, _: &str, _: IpNet) -> Option<bool> {
        self.has_interface
    }

    fn provide_gateway_bridge(&self) {}

    fn paths(&self, sandbox: &str) -> Vec<PathBuf> {
        vec![sandbox.into()]
    }

    #[expect(clippy::disallowed_methods, reason = "no test waits")]
    fn sandboxes<T>(&self, work: impl FnOnce(&mut Sandboxes, Instant) -> T) -> T {
        work(&mut self.sandboxes.borrow_mut(), Instant::now())
    }

    fn converge(&self, sandbox: &str) -> Result<(), String> {
        let exists = self.has_interface.map(drop);
        exists.ok_or_else(|| format!("{sandbox} does not exist"))
    }

    fn random(&self) -> u64 {
        7
    }

    fn pools(&self) -> impl DerefMut<Target = PoolUse> {
        self.pools.borrow_mut()
    }
}

fn pool(subnet: &str) -> Value {
    json!({"AddressSpace": "weft", "Pool": subnet, "SubPool": "", "Options": null, "V6": false})
}

fn address(pool: &str, address: &str, options: &Value) -> Value {
    json!({"PoolID": pool, "Address": address, "Options": options})
}

fn endpoint() -> Value {
    let interface = json!({"Address": "10.32.5.1/24", "AddressIPv6": "", "MacAddress": MAC});
    json!({"NetworkID": "n1", "EndpointID": ENDPOINT, "Interface": interface, "Options": null})
}

#[test]
fn a_container_gets_its_address_and_its_link_under_the_same_id() {
    let fake = Fake::new();
    let made = fake.docker("IpamDriver.RequestPool", &pool("10.32.5.0/24"));
    assert_eq!(made["Pool"], "10.32.5.0/24");
    assert_eq!(
        made["Data"]["com.docker.network.gateway"], "10.32.5.0/24",
        "no address is spent on a gateway"
    );
    assert_eq!(fake.asked(), []);

    let options = json!({"com.docker.network.endpoint.macaddress": MAC});
    let pool = made["PoolID"].as_str().unwrap();
    let given = fake.docker("IpamDriver.RequestAddress", &address(pool, "", &options));
    assert_eq!(given, json!({"Address": "10.32.5.1/12"}));
    let id = format!("docker-{MAC}");
    let allocate = Request::IpamAllocate {
        id: id.clone(),
        cidr: Some("10.32.5.0/24".to_owned()),
        timeout_ms: ADDRESS_TIMEOUT_MS,
    };
    assert_eq!(fake.asked(), [allocate]);

    let made = fake.docker("NetworkDriver.CreateEndpoint", &endpoint());
    assert_eq!(
        made,
        json!({"Interface": {"AddressIPv6": "fd00:32::a20:501/108"}})
    );
    let joined = fake.docker(
        "NetworkDriver.Join",
        &json!({"EndpointID": ENDPOINT, "Options": null}),
    );
    let (attach, name) = fake.connected.take().pop().unwrap();
    assert_eq!((attach.netns(), attach.id), (NETNS.to_owned(), id));
    assert_eq!(
        joined["InterfaceName"],
        json!({"SrcName": name, "DstPrefix": "eth"})
    );
    assert!(name.len() <= 15, "{name}");

    assert!(matches!(fake.asked()[..], [Request::Register { .. }]));
    fake.docker("NetworkDriver.Leave", &json!({"EndpointID": ENDPOINT}));
    assert_eq!(fake.asked(), [], "Docker still needs the interface");
    fake.docker(
        "NetworkDriver.DeleteEndpoint",
        &json!({"EndpointID": ENDPOINT}),
    );
    let netns = NETNS.to_owned();
    assert_eq!(
        fake.asked(),
        [Request::Detach {
            id: None,
            netns,
            netns_inode: None
        }]
    );
}

#[test]
fn a_reserved_mac_address_is_replaced_if_docker_has_drawn_it() {
    let chosen = json!({"com.docker.network.endpoint.macaddress": "BnfBXgm0"});
    for (mac, options, is_replaced) in [
        ("06:77:c1:5e:09:b4", Value::Null, true),
        ("02:58:c1:5e:09:b4", Value::Null, true),
        ("02:59:c1:5e:09:b4", Value::Null, true),
        ("06:78:c1:5e:09:b4", Value::Null, false),
        ("06:77:c1:5e:09:b4", chosen, false),
    ] {
        let fake = Fake::new();
        let mut request = endpoint();
        request["Interface"]["MacAddress"] = json!(mac);
        request["Options"] = options;
        fake.docker("NetworkDriver.CreateEndpoint", &request);
        let (attach, _) = fake.connected.take().pop().unwrap();
        assert_eq!(attach.mac.is_none(), is_replaced, "{mac}");
        let link = fake
            .sandboxes
            .borrow()
            .created(short(ENDPOINT))
            .unwrap()
            .link;
        assert_eq!(
            link.mac,
            if is_replaced {
                "0a:58:0a:20:05:01"
            } else {
                mac
            }
        );
        assert_eq!(link.attachment, format!("docker-{mac}"));
    }
}

#[test]
fn release_address_does_not_touch_a_containers_lease() {
    let fake = Fake::new();
    fake.docker(
        "IpamDriver.ReleaseAddress",
        &json!({"PoolID": "", "Address": "10.32.5.1"}),
    );
    let request = Request::IpamRelease {
        id: "docker-10.32.5.1".to_owned(),
        cidr: None,
    };
    assert_eq!(
        fake.asked(),
        [request],
        "containers have theirs under their MAC addresses"
    );
}

#[test]
fn unsupported_requests_are_rejected_with_a_hint() {
    let mut fake = Fake::new();
    let refused = |fake: &Fake, method: &str, request: &Value, hint: &str| {
        let answer = fake.docker(method, request);
        assert_eq!(
            answer["Err"], answer["Error"],
            "each protocol has its own name for it"
        );
        let error = answer["Err"].as_str().unwrap_or_default();
        assert!(error.contains(hint), "{hint} is not in: {answer}");
    };
    let foreign = json!({"IPv4Data": [{"AddressSpace": "LocalDefault", "Pool": "172.18.0.0/16"}]});
    refused(
        &fake,
        "NetworkDriver.CreateNetwork",
        &foreign,
        "--ipam-driver weft",
    );
    refused(
        &fake,
        "NetworkDriver.CreateNetwork",
        &json!({"IPv4Data": null}),
        "--ipam-driver weft",
    );
    refused(
        &fake,
        "IpamDriver.RequestPool",
        &pool("172.18.0.0/16"),
        "not inside 10.32.0.0/12",
    );
    refused(
        &fake,
        "IpamDriver.RequestPool",
        &json!({"V6": true}),
        "--ipv6-prefix",
    );
    refused(
        &fake,
        "IpamDriver.RequestPool",
        &json!({"V6": 7}),
        "malformed request",
    );
    let gateway = json!({"RequestAddressType": "com.docker.network.gateway"});
    let gateway = address("10.32.0.0/12 10.32.0.0/12", "10.32.0.1", &gateway);
    refused(
        &fake,
        "IpamDriver.RequestAddress",
        &gateway,
        "remove --gateway",
    );

    assert_eq!(
        fake.docker("IpamDriver.RequestPool", &pool(""))["Pool"],
        "0.0.0.0/0"
    );
    assert_eq!(
        fake.docker("IpamDriver.RequestPool", &pool("10.32.0.0/12"))["Pool"],
        "10.32.0.0/12"
    );
    fake.host.range = None;
    refused(&fake, "IpamDriver.RequestPool", &pool(""), "--range none");
    assert_eq!(answer("VolumeDriver.Create", b"{}", &fake), None);
}

#[test]
fn a_container_that_cannot_be_connected_leaves_nothing() {
    let fake = Fake {
        connects: false,
        ..Fake::new()
    };
    let refused = fake.docker("NetworkDriver.CreateEndpoint", &endpoint());
    assert_eq!(
        refused["Err"],
        "no router answers on /run/weft/weft.sock: 'weft status' says how to start it"
    );
    let netns = NETNS.to_owned();
    let detach = Request::Detach {
        id: None,
        netns,
        netns_inode: None,
    };
    assert_eq!(
        fake.asked(),
        [
            detach,
            Request::IpamRelease {
                id: format!("docker-{MAC}"),
                cidr: None
            }
        ]
    );
}

#[test]
fn docker_gets_a_further_interface_only_if_the_namespace_exists() {
    let mut fake = Fake::new();
    assert_eq!(fake.join("front", "web", Value::Null), "wdfront");
    assert_eq!(fake.join("other", "db", Value::Null), "wdother");
    assert_eq!(fake.join("back", "web", Value::Null), "");
    let mut further = fake.desired("web").routing.connections.endpoints;
    further.retain(|endpoint| endpoint.placement == Placement::Plugin);
    assert!(further.len() == 1 && further[0].id() == "back");
    fake.has_interface = Some(true);
    assert_eq!(fake.join("jail", "db", Value::Null), "wdjail");
}

#[test]
fn a_starting_container_has_its_own_dns_servers_if_any_of_its_endpoints_says_so() {
    let fake = Fake::new();
    let resolver = || fake.desired("web").resolver;
    fake.join("internal", "web", Value::Null);
    assert!(resolver().is_enabled && !resolver().has_servers);
    let servers = json!({"com.docker.network.endpoint.dnsservers": ["192.0.2.9"]});
    fake.join("front", "web", servers);
    assert!(resolver().has_servers && resolver().subnets.len() == 2);
}

#[test]
fn an_endpoint_is_isolated_before_it_joins_even_if_docker_does_not_answer() {
    let registered = |fake: &Fake| {
        fake.join("e1", "web", Value::Null);
        let Some(Request::Register { registration, .. }) = fake.asked().pop() else {
            panic!("the router does not learn the network");
        };
        (registration.network.unwrap(), registration.is_private)
    };
    let mut fake = Fake::new();
    assert_eq!(registered(&fake), ("n1".to_owned(), true));
    fake.network = Some(json!({"Id": "n1", "Name": "back"}));
    assert_eq!(registered(&fake), ("back".to_owned(), true));

    let shared = DockerNetwork {
        name: "weft".to_owned(),
        is_private: false,
        is_internal: false,
        pool: None,
    };
    fake.network = None;
    fake.host.networks.insert("n1".to_owned(), shared);
    assert_eq!(registered(&fake), ("weft".to_owned(), false));
}

#[test]
fn containers_that_start_together_get_no_address_of_another_namespace() {
    let stopped = |last: u8, namespace: &str| StoppedContainer {
        id: last.to_string(),
        address: Ipv4Addr::new(10, 32, 5, last),
        namespace: Some(namespace.to_owned()),
        network: None,
    };
    let request = address(
        "10.32.5.0/24 10.32.5.0/24",
        "",
        &json!({"com.docker.network.endpoint.macaddress": MAC}),
    );
    for (namespace, expected) in [("shop", "10.32.5.7/12"), ("blog", "10.32.5.1/12")] {
        let fake = Fake {
            starting: vec![stopped(8, "shop"), stopped(7, namespace)],
            ..Fake::new()
        };
        assert_eq!(
            fake.docker("IpamDriver.RequestAddress", &request)["Address"],
            expected
        );
    }
}

//! Two routers, and the calls that weft-kube, the container runtime and kube-proxy make on behalf
//! of a tenant.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_api::{Client, ErrorCode, full_name};
use weft_policy::{Object, Objects, Pod, labels};
use weft_tests::cni::{Attachment, network_with, runtime};
use weft_tests::policies::Kube;
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Fabric, Host, deadline, dns, host, kernel};

use crate::requests::{NAMESPACE, Request, SLOTS};
use crate::watch::{self, Worst};

const SOON: Duration = Duration::from_secs(60);
const IPV6: [&str; 2] = ["--ipv6-prefix", "fd00:32::/96"];

pub(crate) struct Cluster<'a> {
    fabric: &'a Fabric,
    hosts: Vec<Host>,
    bystanders: Vec<Container>,
    /// The network namespaces of the tenant's pods, on the two hosts in turn.
    slots: Vec<Container>,
    policies: BTreeMap<String, Object>,
    distant: Vec<Pod>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(fabric: &'a Fabric) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("frames need the routers"));
        host::mesh(&mut hosts, &IPV6)?;
        let bystanders = host::attach_each(fabric, &hosts)?;
        let slots = (0..SLOTS)
            .map(|slot| fabric.container(&pod_name(slot)))
            .collect::<Result<_>>()?;
        Ok(Self {
            fabric,
            hosts,
            bystanders,
            slots,
            policies: BTreeMap::new(),
            distant: Vec::new(),
        })
    }

    /// Executes a request, and returns the routers' response.
    pub(crate) fn serve(&mut self, request: Request) -> Result<Worst> {
        match request {
            Request::Pod { slot, ports } => return self.watched(|| self.replace_pod(slot, ports)),
            Request::Names { slot, names } => return self.watched(|| self.name(slot, &names)),
            Request::Services(ports) => return self.watched(|| self.proxy(&ports)),
            Request::Policies(all) => self
                .policies
                .extend(all.into_iter().map(|one| (one.name.clone(), one))),
            Request::DeletePolicies => self.policies.clear(),
            Request::DistantPods(pods) => self.distant = pods,
            Request::Restart(at) => {
                let peer = self.hosts[1 - at].address().to_string();
                self.hosts[at].kill()?;
                self.hosts[at].launch(&[&IPV6[..], &[&peer]].concat())?;
                self.hosts[at].wait_status("is ready", SOON, |status| status["ready"] == true)?;
            }
        }
        let objects = self.objects();
        let updates = [0, 1].map(|at| {
            let local = Vec::from_iter((at..SLOTS).step_by(2).map(pod_name));
            Kube::default().update(&objects, |pod| local.contains(&pod.name))
        });
        // These must never be refused, because the policies of all other tenants come in the same
        // call.
        let tell = |(host, request): (&Host, _)| {
            let call = || Ok(Some(Client::new(host.socket()).call(request)?));
            deadline::until("the policies are in force", SOON, call).map(drop)
        };
        self.watched(|| self.hosts.iter().zip(&updates).try_for_each(tell))
    }

    /// Watches the routers during some work, and until the bystanders have been served after it.
    fn watched(&self, work: impl FnOnce() -> Result<()>) -> Result<Worst> {
        watch::during(&self.hosts, || {
            work()?;
            for (from, to) in self.bystanders.iter().zip(self.bystanders.iter().rev()) {
                wait_reaches(from.netns(), to.address(), SOON)
                    .context("the bystanders are cut off")?;
                let name = format!("{}.weft.internal", to.netns().name());
                let found = || Ok(dns::ask(from.netns(), &name)? == dns::Code::FOUND);
                deadline::until_true("a bystander finds the other", SOON, found)?;
            }
            Ok(())
        })
    }

    fn objects(&self) -> Objects {
        let running = (0..SLOTS).map(|slot| Pod {
            namespace: NAMESPACE.to_owned(),
            name: pod_name(slot),
            labels: labels([
                ("k1".to_owned(), format!("v{slot}")),
                (format!("k{}", slot + 2), "v1".to_owned()),
            ]),
            ..Pod::default()
        });
        Objects {
            pods: running.chain(self.distant.iter().cloned()).collect(),
            namespaces: [(NAMESPACE.to_owned(), labels([("k1", "v1")]))].into(),
            policies: self.policies.values().cloned().collect(),
            ..Objects::default()
        }
    }

    /// Recreates a pod. Its ports may be refused, but without them it must start.
    fn replace_pod(&self, slot: usize, ports: Vec<Value>) -> Result<()> {
        let (host, name) = (&self.hosts[slot % 2], pod_name(slot));
        let runtime = runtime(self.fabric, host)?;
        let network = network_with(
            host,
            "1.1.0",
            json!({"capabilities": {"portMappings": true}}),
        )?;
        let pod = Attachment::new(&name, self.slots[slot].netns());
        let pod = pod
            .arg("K8S_POD_NAMESPACE", NAMESPACE)
            .arg("K8S_POD_NAME", &name);
        let start = |pod: &Attachment| {
            runtime
                .del(&network, pod)
                .and_then(|_| runtime.add(&network, pod))
        };
        if start(&pod.clone().capability("portMappings", ports.into())).is_err() {
            deadline::until("the pod starts without ports", SOON, || {
                Ok(Some(start(&pod)?))
            })?;
        }
        Ok(())
    }

    /// Gives names to a pod. They may be refused.
    fn name(&self, slot: usize, names: &[String]) -> Result<()> {
        let names = names
            .iter()
            .map(|name| full_name(name, Some(NAMESPACE)))
            .collect();
        let request = weft_api::Request::SetNames {
            id: pod_name(slot),
            names,
            labels: weft_api::ContainerLabels::new(),
            image_labels: [].into(),
        };
        match Client::new(self.hosts[slot % 2].socket()).call(&request) {
            Err(error) if error.code == ErrorCode::NoRouter => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Writes rules like those of kube-proxy: DNAT from these ports of any node to a pod.
    fn proxy(&self, ports: &[(&str, u16)]) -> Result<()> {
        let nodes = format!("{}, {}", self.hosts[0].address(), self.hosts[1].address());
        let ports: Vec<String> = ports
            .iter()
            .map(|(protocol, port)| format!("{protocol} . {port}"))
            .collect();
        let ports = ports.join(", ");
        let rules = format!(
            "table ip proxy
             delete table ip proxy
             table ip proxy {{
               chain services {{ ip daddr {{ {nodes} }} meta l4proto . th dport {{ {ports} }} \
                 dnat to 10.36.0.1; }}
               chain arriving {{ type nat hook prerouting priority -100; jump services; }}
               chain sent {{ type nat hook output priority -100; jump services; }}
             }}\n"
        );
        self.hosts
            .iter()
            .try_for_each(|host| kernel::nft(host.netns(), &rules).map(drop))
    }
}

fn pod_name(slot: usize) -> String {
    format!("pod{slot}")
}

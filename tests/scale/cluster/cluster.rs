//! The real part of the cluster: the measured router with its containers, `weft-kube`, and a second
//! router.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::json;
use tokio::runtime::Runtime;
use weft_api::{Client, CniName, Namespace, Request, Response};
use weft_testbed::process::Process;
use weft_testbed::{Container, Fabric, Host, deadline, host::first_address};

use crate::api_server::ApiServer;
use crate::crowd::Crowd;
use crate::meter::Meter;
use crate::record::{RANGE, SUBNET};
use crate::workload::{self, GROUPS, Replica, UNSELECTED};
use crate::{Settings, runtime_in, sleeve};

/// How long any one step may take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// The name of the containers behind the VIPs.
pub(crate) const BACKEND: &str = "backend";
const API_PORT: u16 = 6443;

/// A container on the measured router.
pub(crate) struct Local {
    pub(crate) container: Container,
    replica: Replica,
    /// How long the API call took that attached it.
    pub(crate) took: Duration,
}

pub(crate) struct Cluster<'a> {
    pub(crate) fabric: &'a Fabric,
    pub(crate) settings: &'a Settings,
    pub(crate) hosts: u32,
    pub(crate) router: Host,
    pub(crate) sidecar: Option<Process>,
    /// What the API server has sent while `weft-kube` started.
    pub(crate) listed_bytes: Option<u64>,
    /// The router's containers, by application.
    pub(crate) containers: Vec<Local>,
    /// The router's backend of the VIPs, which keeps them in place during later measurements.
    pub(crate) standby: Option<Container>,
    pub(crate) crowd: Crowd,
    /// The namespace of everything that is scripted.
    pub(crate) scripted: Host,
    api: Option<ApiServer>,
    api_runtime: Runtime,
}

impl<'a> Cluster<'a> {
    /// Builds a cluster with this many scripted hosts, and waits until it is at rest.
    pub(crate) fn new(
        fabric: &'a Fabric,
        settings: &'a Settings,
        hosts: u32,
        is_kubernetes: bool,
    ) -> Result<Self> {
        let scripted = fabric.host("scripted")?;
        scripted
            .netns()
            .ip(&format!("route add local {SUBNET} dev lo"))?;
        let api = is_kubernetes.then(ApiServer::default);
        let mut cluster = Self {
            fabric,
            settings,
            hosts,
            router: real_host("measured", fabric, settings, &scripted)?,
            sidecar: None,
            listed_bytes: None,
            containers: Vec::new(),
            standby: None,
            crowd: Crowd::new(scripted.netns(), api.clone())?,
            api_runtime: runtime_in(scripted.netns())?,
            scripted,
            api,
        };
        cluster.found()?;
        cluster.start_sidecar()?;
        cluster.containers = (0..settings.containers)
            .map(|app| cluster.start(app))
            .collect::<Result<_>>()?;
        // A new `weft-kube` lists the pods, as on a node that joins a full cluster.
        cluster.sidecar = None;
        cluster
            .crowd
            .join(&cluster.router, hosts, settings.containers)?;
        cluster.wait_for_peers(&cluster.router)?;
        cluster.apply_policies()?;
        let before = cluster.api.as_ref().map_or(0, ApiServer::sent_bytes);
        cluster.start_sidecar()?;
        cluster.meter()?.wait_for_rest()?;
        cluster.listed_bytes = cluster.api.as_ref().map(|api| api.sent_bytes() - before);
        Ok(cluster)
    }

    fn found(&mut self) -> Result<()> {
        launch(&mut self.router, &[])?;
        let status = self.router.found()?;
        self.router.expect(&["expose"])?;
        let Some(api) = &self.api else { return Ok(()) };
        self.api_runtime.spawn(
            api.clone()
                .serve((self.scripted.address(), API_PORT).into()),
        );
        let metadata = json!({"namespace": "default", "name": "weft-cluster"});
        api.put(
            "configmaps",
            json!({"metadata": metadata, "data": {"id": status["cluster_id"]}}),
        );
        for name in (0..GROUPS)
            .map(workload::group)
            .chain(["kube-system".to_owned()])
        {
            api.put(
                "namespaces",
                json!({"metadata": {"name": name, "uid": name}, "spec": {}}),
            );
        }
        api.put_node(
            self.router.name(),
            self.router.address(),
            &self.router.peer_name()?,
        );
        self.restart()?;
        self.router.wait_answers()
    }

    pub(crate) fn restart(&mut self) -> Result<()> {
        self.client().call(&Request::Stop)?;
        self.router.process()?.wait(TIMEOUT)?;
        launch(
            &mut self.router,
            if self.api.is_some() {
                &["--managed"]
            } else {
                &[]
            },
        )
    }

    /// Under Kubernetes, starts `weft-kube` and waits until it admits a pod.
    fn start_sidecar(&mut self) -> Result<()> {
        if self.api.is_none() {
            return Ok(());
        }
        let home = self.fabric.home();
        let server = format!("http://{}:{API_PORT}", self.scripted.address());
        let config = json!({
            "clusters": [{"name": "scripted", "cluster": {"server": server}}],
            "contexts": [{"name": "scripted", "context": {"cluster": "scripted"}}],
            "current-context": "scripted",
        });
        std::fs::write(home.join("kubeconfig"), config.to_string())?;
        let mut command = Command::new(self.settings.programs.join("weft-kube"));
        command
            .env_clear()
            .env("KUBECONFIG", home.join("kubeconfig"));
        command
            .arg("--socket")
            .arg(self.router.socket())
            .arg("--state-dir")
            .arg(home.join("kube"));
        command.args(["--node", self.router.name(), "--range", RANGE, "run"]);
        self.sidecar = Some(Process::start(
            self.router.netns(),
            command,
            &home.join("weft-kube.log"),
        )?);
        let (pod, _) =
            deadline::until("a pod starts", TIMEOUT, || self.start(UNSELECTED).map(Some))?;
        self.stop(&pod)
    }

    fn apply_policies(&self) -> Result<()> {
        let policies = (0..self.settings.policies).map(workload::policy);
        if let Some(api) = &self.api {
            policies.for_each(|policy| api.put("networkpolicies", policy));
        } else if self.settings.policies > 0 {
            let file = self.fabric.home().join("policies.yaml");
            std::fs::write(
                &file,
                Vec::from_iter(policies.map(|policy| policy.to_string())).join("\n---\n"),
            )?;
            self.router
                .expect(&["policy", "apply", &file.to_string_lossy()])?;
        }
        Ok(())
    }

    /// Waits until a real router has a session and sleeve to every scripted host.
    pub(crate) fn wait_for_peers(&self, router: &Host) -> Result<()> {
        deadline::until_true(
            &format!("{} reaches all hosts over sleeve", router.name()),
            TIMEOUT,
            || {
                deadline::pause(Duration::from_secs(1));
                let status = router.status()?;
                let sessions = status["connections"].as_array().into_iter().flatten();
                Ok(sessions
                    .filter(|session| session["datapath"] == "sleeve")
                    .count()
                    >= self.hosts as usize)
            },
        )?;
        Ok(())
    }

    /// Starts a second router, with a container that is called [`BACKEND`].
    pub(crate) fn add_router(&self) -> Result<(Host, Container)> {
        let mut host = real_host("second", self.fabric, self.settings, &self.scripted)?;
        launch(&mut host, &[&self.router.address().to_string()])?;
        host.wait_answers()?;
        self.crowd.admit(&host)?;
        self.wait_for_peers(&host)?;
        if let Some(api) = &self.api {
            api.put_node(host.name(), host.address(), &host.peer_name()?);
        }
        host.expect(&["expose"])?;
        let mut container = self.fabric.container(BACKEND)?;
        host.attach_with(&mut container, &["--name", BACKEND])?;
        Ok((host, container))
    }

    /// Starts a container on the measured router, with the call of the CNI plugin or of
    /// `weft attach`.
    pub(crate) fn start(&self, app: u32) -> Result<Local> {
        let replica = Replica::new(app);
        let mut container = self.fabric.container("local")?;
        let namespace = Namespace::open(container.netns().name())?;
        let mut request = if let Some(api) = &self.api {
            api.put_pod(&replica, self.router.name(), None);
            json!({
                "verb": "cni_add", "name": cni_name(&replica), "network": "weft",
                "hairpin": true, "ip_masq": true,
                "pod": {"namespace": workload::group(app), "name": replica.name},
                "pod_uid": replica.id,
            })
        } else {
            json!({
                "verb": "attach", "id": replica.id, "ifname": "eth0", "default_route": true,
                "netns_inode": namespace.inode(), "names": replica.names(),
                "labels": replica.labels(),
            })
        };
        request["netns"] = json!(namespace.path());
        request["addresses"] = json!([]);
        request["timeout_ms"] = json!(30_000);
        let began = deadline::now();
        let response = self.client().call_with(
            &serde_json::from_value(request)?,
            &namespace.into_descriptors()?,
        )?;
        let took = began.elapsed();
        let addresses = if let Response::CniAttached(pod) = response {
            pod.addresses.iter().map(ToString::to_string).collect()
        } else if let Response::Addresses(addresses) = response {
            addresses
        } else {
            bail!("unexpected response: {response:?}");
        };
        container.set_address(first_address(&addresses.join("\n"))?);
        if let Some(api) = &self.api {
            api.put_pod(&replica, self.router.name(), Some(container.address()));
        }
        Ok(Local {
            container,
            replica,
            took,
        })
    }

    pub(crate) fn stop(
        &self,
        Local {
            container, replica, ..
        }: &Local,
    ) -> Result<()> {
        if let Some(api) = &self.api {
            self.client().call(&Request::CniDel(cni_name(replica)))?;
            api.delete_pod(replica);
        } else {
            let netns = container.netns().path().display().to_string();
            self.client().call(&Request::Detach {
                id: Some(replica.id.clone()),
                netns,
                netns_inode: None,
            })?;
        }
        Ok(())
    }

    fn client(&self) -> Client {
        Client::new(self.router.socket())
    }

    /// Measures the router and `weft-kube` together.
    pub(crate) fn meter(&self) -> Result<Meter> {
        Ok(Meter::new(
            self.sidecar.iter().chain([self.router.running()?]),
        ))
    }
}

fn cni_name(replica: &Replica) -> CniName {
    CniName {
        container: replica.id.clone(),
        ifname: "eth0".to_owned(),
    }
}

fn real_host(name: &str, fabric: &Fabric, settings: &Settings, scripted: &Host) -> Result<Host> {
    let mut host = fabric.host(name)?;
    let binary = settings.programs.join("weft");
    host.set_binary(
        &binary
            .canonicalize()
            .with_context(|| format!("cannot find {}", binary.display()))?,
    );
    host.set_secret("scale");
    host.netns()
        .ip(&format!("route add {SUBNET} via {}", scripted.address()))?;
    Ok(host)
}

fn launch(host: &mut Host, more: &[&str]) -> Result<()> {
    let threads = sleeve::THREADS.to_string();
    host.launch(&[&["--range", RANGE, "--threads", &threads], more].concat())
}

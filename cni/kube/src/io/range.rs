//! Chooses the pod range before the router's first start, and reports later conflicts with it.
//!
//! All nodes must use the same range, but each knows only its own routes. So the first node to
//! choose records the range in an immutable ConfigMap, and the others read it from there. A new
//! dual-stack cluster gets its IPv6 prefix in the same way. A running one never does, because its
//! pods would differ from new ones, and its nodes from each other.

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{ApiResource, GetParams, GroupVersionKind, ListParams, Object};
use kube::{Api, Client, Config};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_api::Request;
use weft_kube::node::Nodes;
use weft_kube::range::{self, Networks, ServiceCidr};
use weft_kube::unsupported;

use super::api_server::{self, with_timeout};
use super::error_log::ErrorLog;
use super::files::Files;
use super::router::{Router, Source};
use super::watch_cache::is_missing;

/// The name of the ConfigMap that records the pod range, in the namespace where `weft-kube` runs.
const CONFIG_MAP: &str = "weft-range";
/// The address of kube-proxy's `/configz` endpoint, unless its `metricsBindAddress` was changed.
const PROXY: &str = "http://127.0.0.1:10249";
const PROXY_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between checks of the pod range.
const INTERVAL: Duration = Duration::from_secs(30);
/// Retry interval after a failed check.
const RETRY: Duration = Duration::from_secs(2);

/// The spec of a `ServiceCIDR`.
#[derive(Clone, Debug, Deserialize)]
struct ServiceRanges {
    cidrs: Vec<String>,
}

/// The contents of the ConfigMap.
struct Record {
    range: String,
    /// Empty unless the cluster was dual-stack when it was new.
    ipv6_prefix: String,
}

/// Chooses and monitors the range of this node's router.
#[derive(Clone)]
pub(crate) struct RangeController {
    pub(crate) client: Client,
    pub(crate) files: Files,
    /// The value of `WEFT_RANGE`.
    pub(crate) configured: Option<String>,
    /// Whether `WEFT_IPV6_PREFIX` is set.
    pub(crate) has_ipv6_setting: bool,
    /// Whether `WEFT_PEERS` is set. Such peers may have chosen the cluster's prefix already.
    pub(crate) has_peers: bool,
    /// The name of the router's bridge.
    pub(crate) bridge: String,
}

impl RangeController {
    /// Saves the range for the router's first start on the node `name`. The caller retries on
    /// error.
    pub(crate) async fn prepare(&self, name: &str, nodes: &Nodes) -> Result<()> {
        let is_new_cluster = nodes
            .iter()
            .all(|(other, node)| other == name || node.member().is_none());
        let mut record = self.recorded().await?;
        if let Some(configured) = &self.configured {
            // A node that joins a running cluster must use the cluster's range, even if that range
            // has a conflict.
            if is_new_cluster
                && let Ok(range) = configured.parse()
                && let Some(collision) = self.networks().await?.collision(range)
            {
                bail!(
                    "{}; unset WEFT_RANGE to let Weft choose a free range",
                    collision.message
                );
            }
            if record.is_none() && configured.parse::<Ipv4Net>().is_ok() {
                let prefix = self.choose_ipv6(nodes).await?;
                if !prefix.is_empty() {
                    record = Some(self.record(configured.clone(), prefix).await?);
                }
            }
            let prefix = record.map(|record| record.ipv6_prefix);
            return self.files.save_ipv6_prefix(&prefix.unwrap_or_default());
        }
        let record = match record {
            Some(record) => record,
            None if is_new_cluster => {
                let range = self.choose(nodes).await?.to_string();
                self.record(range, self.choose_ipv6(nodes).await?).await?
            }
            None => bail!(
                "waiting for another node to record the pod range in the ConfigMap {CONFIG_MAP}; \
                 if all other nodes are gone, set WEFT_RANGE"
            ),
        };
        tracing::info!("using the pod range {}", record.range);
        self.files.save_ipv6_prefix(&record.ipv6_prefix)?;
        self.files.save_range(&record.range)
    }

    /// Returns the IPv6 prefix to record; empty unless the cluster is new and dual-stack.
    async fn choose_ipv6(&self, nodes: &Nodes) -> Result<String> {
        let has_members = nodes.values().any(|node| node.member().is_some());
        if has_members || self.has_peers || self.has_ipv6_setting {
            return Ok(String::new());
        }
        let prefix = self.networks().await?.choose_ipv6();
        Ok(prefix.map(|prefix| prefix.to_string()).unwrap_or_default())
    }

    /// Checks the range in use periodically, while the router is in our cluster. Never returns.
    pub(crate) async fn serve(
        self,
        router: Router,
        mut is_ours: watch::Receiver<bool>,
    ) -> Infallible {
        let mut error_log = ErrorLog::default();
        loop {
            // The sender outlives this task.
            let _ = is_ours.wait_for(|is_ours| *is_ours).await;
            let checked = self.check(&router).await;
            match &checked {
                Ok(()) => error_log.clear(),
                Err(error) => error_log.log(format!("cannot check the pod range: {error:#}")),
            }
            sleep(if checked.is_ok() { INTERVAL } else { RETRY }).await;
        }
    }

    /// Reports conflicts with the range, and sends the router the service CIDR and the addresses of
    /// the API servers.
    async fn check(&self, router: &Router) -> Result<()> {
        // A router without IPAM has no range.
        let Some(range) = router.status().await?.ipam.range else {
            return Ok(());
        };
        let text = range.to_string();
        // Save the range, so that it is kept if WEFT_RANGE is removed.
        if self.files.range()? != text {
            self.files.save_range(&text)?;
        }

        let networks = self.networks().await?;
        let conflict = networks
            .collision(range)
            .or(networks.outside_cluster_cidr(range));
        let mut problems = Vec::from_iter(conflict);
        let prefix = self.files.ipv6_prefix()?;
        if prefix.is_empty() && !self.has_ipv6_setting {
            let wanted = networks.choose_ipv6();
            problems.extend(wanted.map(|prefix| unsupported::missing_ipv6(&prefix.to_string())));
        }
        if self.configured.is_none() || !prefix.is_empty() {
            let recorded = match self.recorded().await? {
                Some(recorded) => recorded,
                None => self.record(text.clone(), prefix).await?,
            };
            if self.configured.is_none() {
                problems.extend(range::differs_from_record(&text, &recorded.range));
            }
        }
        router.report(Source::Range, problems).await;

        let ranges = networks.possible();
        router.call(Request::SetServiceRanges { ranges }).await?;
        let addresses = api_server::addresses(&self.client).await?;
        router.call(Request::SetApiServers { addresses }).await?;
        Ok(())
    }

    async fn choose(&self, nodes: &Nodes) -> Result<Ipv4Net> {
        let table =
            std::fs::read_to_string("/proc/net/route").context("cannot read /proc/net/route")?;
        let routes = range::routes(&table, &self.bridge);
        let networks = self.networks().await?;
        let mut taken: Vec<_> = nix::ifaddrs::getifaddrs()?
            .filter(|one| one.interface_name != self.bridge)
            .filter_map(|one| {
                let address = one.address?.as_sockaddr_in()?.ip();
                Ipv4Net::with_netmask(address, one.netmask?.as_sockaddr_in()?.ip()).ok()
            })
            .filter(|address| !networks.is_leftover(*address, &routes))
            .collect();
        for node in nodes.values() {
            for address in [node.internal, node.external] {
                if let Some(IpAddr::V4(address)) = address {
                    taken.push(address.into());
                }
            }
        }
        let chosen = networks.choose(&taken, &routes);
        chosen.context(
            "every default pod range overlaps the service CIDR, a node address or a route of this \
             node: set WEFT_RANGE",
        )
    }

    async fn recorded(&self) -> Result<Option<Record>> {
        let config_maps = Api::<ConfigMap>::default_namespaced(self.client.clone());
        let record = with_timeout(config_maps.get_opt(CONFIG_MAP)).await?;
        let mut data = record.and_then(|record| record.data).unwrap_or_default();
        Ok(data.remove("range").map(|range| Record {
            range,
            ipv6_prefix: data.remove("ipv6-prefix").unwrap_or_default(),
        }))
    }

    /// Writes the ConfigMap and returns it. Fails if something else was recorded first.
    async fn record(&self, range: String, ipv6_prefix: String) -> Result<Record> {
        let mut data = json!({"range": range});
        if !ipv6_prefix.is_empty() {
            data["ipv6-prefix"] = json!(ipv6_prefix);
        }
        api_server::record_once(self.client.clone(), CONFIG_MAP, data).await?;
        Ok(Record { range, ipv6_prefix })
    }

    async fn networks(&self) -> Result<Networks> {
        let services = with_timeout(self.services()).await?;
        let proxy = proxy_config().await?;
        Ok(Networks {
            services,
            proxy: range::proxy_range(&proxy),
            proxy6: range::proxy_range(&proxy),
        })
    }

    async fn services(&self) -> kube::Result<ServiceCidr> {
        let kind = GroupVersionKind::gvk("networking.k8s.io", "v1", "ServiceCIDR");
        let kind = ApiResource::from_gvk(&kind);
        let all = Api::<Object<ServiceRanges, IgnoredAny>>::all_with(self.client.clone(), &kind);
        match all.list(&ListParams::default()).await {
            Ok(list) => {
                let ranges = list.iter().flat_map(|one| &one.spec.cidrs);
                Ok(ServiceCidr::Ranges(
                    ranges.filter_map(|range| range.parse().ok()).collect(),
                ))
            }
            // Kubernetes serves this version of the kind only since 1.33.
            Err(error) if is_missing(&error) => {
                let service = Api::<Service>::namespaced(self.client.clone(), "default")
                    .get("kubernetes")
                    .await?;
                let first = service.spec.and_then(|spec| spec.cluster_ip?.parse().ok());
                Ok(first.map_or(ServiceCidr::Ranges(Vec::new()), ServiceCidr::First))
            }
            Err(error) => Err(error),
        }
    }
}

/// Queries the local kube-proxy for its configuration; null if there is no kube-proxy.
async fn proxy_config() -> Result<Value> {
    let mut config = Config::new(PROXY.parse()?);
    // This avoids loading the system's CA certificates, which the image lacks.
    config.root_cert = Some(Vec::new());
    let client = Client::try_from(config)?;
    let request = kube::core::Request::new("").get("configz", &GetParams::default())?;
    let answer = timeout(PROXY_TIMEOUT, client.request::<Value>(request)).await;
    let answer = answer.with_context(|| format!("request to kube-proxy at {PROXY} timed out"))?;
    Ok(answer.unwrap_or_default())
}

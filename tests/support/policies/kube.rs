//! Gives a router policies as `weft-kube` does, without an API server.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Result, bail};
use weft_api::{Client, PolicyUpdate, Request, Response, SentPolicies};
use weft_kube::confirmation::Namespace;
use weft_kube::pods::CachedPod;
use weft_kube::policies::{Cluster, Updates};
use weft_policy::{Objects, PackedLabels, Pod};

use crate::Host;

/// The code of `weft-kube` that makes the updates for one router. All but the first are deltas.
#[derive(Default)]
pub struct Kube {
    updates: Updates,
    pods: BTreeMap<String, Option<Box<CachedPod>>>,
}

impl Kube {
    /// Sends the next update to a host. Its pods are those whose address it has attached.
    ///
    /// # Errors
    /// The router refuses it.
    pub fn send(&mut self, host: &Host, objects: &Objects) -> Result<()> {
        let client = Client::new(host.socket());
        let Response::Status(status) = client.call(&Request::Status)? else {
            bail!("{} has sent no status", host.name());
        };
        let attached = status.attachments.iter().flat_map(|one| &one.addresses);
        let attached: Vec<IpAddr> = attached.map(ipnet::IpNet::addr).collect();
        let is_local = |pod: &Pod| attached.iter().any(|one| pod.addresses.contains(one));
        client.call(&self.update(objects, is_local))?;
        Ok(())
    }

    /// Returns the next update. It has no nodes, so remote pods have only their own addresses.
    pub fn update(&mut self, objects: &Objects, is_local: impl Fn(&Pod) -> bool) -> Request {
        let cached = |pod: &Pod| (pod.full_name(), Some(Box::new(cached(pod, is_local(pod)))));
        let before = std::mem::replace(&mut self.pods, objects.pods.iter().map(cached).collect());
        for name in before.keys().chain(self.pods.keys()) {
            let pod = self.pods.get(name);
            if pod != before.get(name) {
                let pod = pod.and_then(Option::as_deref);
                self.updates.pod_changed(name.clone(), pod);
            }
        }
        self.updates.objects_changed();

        let namespaces = objects.namespaces.iter().map(|(name, labels)| {
            let namespace = Namespace {
                labels: labels.clone(),
                ..Namespace::default()
            };
            (name.clone(), namespace)
        });
        let cluster = Cluster {
            pods: &self.pods,
            namespaces: &namespaces.collect(),
            nodes: &BTreeMap::new(),
            policies: objects.policies.iter().collect(),
        };
        Request::UpdatePolicies(Box::new(self.updates.poll(&cluster, [].into())))
    }
}

fn cached(pod: &Pod, is_local: bool) -> CachedPod {
    let labels = pod.labels.iter();
    let labels = labels.filter_map(|(key, values)| Some((key.clone(), values.first()?.clone())));
    CachedPod {
        labels: PackedLabels::new(&labels.collect()),
        addresses: pod.addresses.iter().copied().collect(),
        ports: pod.ports.clone().into(),
        local_uid: is_local.then(|| pod.name.clone()),
        ..CachedPod::default()
    }
}

/// Returns the update that replaces everything with these policies, and has no remote pods.
pub fn replace(policies: impl Into<SentPolicies>) -> Request {
    Request::UpdatePolicies(Box::new(PolicyUpdate {
        policies: Some(policies.into()),
        ..PolicyUpdate::default()
    }))
}

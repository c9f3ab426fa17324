//! New containers and policies in a mixed cluster, through the clients and plugins of both builds.

use std::path::Path;

use anyhow::{Context as _, Result};
use weft_tests::Container;
use weft_tests::cni::{Attachment, Runtime, addresses, network};
use weft_tests::host::first_address;
use weft_tests::traffic::wait_reaches;

use crate::SOON;
use crate::checks::{wait_admitted, wait_denied, wait_resolves};
use crate::cluster::Cluster;

const CNI_VERSION: &str = "1.1.0";

/// The containers that were added so far. They stay, so that each build takes over those of the
/// other.
#[derive(Default)]
pub(crate) struct Changes {
    pods: Vec<Container>,
    /// A policy admits the last one to `web`.
    visitors: Vec<Container>,
}

/// A pod, and the runtime that has added it.
pub(crate) struct Pod {
    host: usize,
    runtime: Runtime,
    attachment: Attachment,
}

impl Changes {
    /// Adds a pod with the plugin of the build that the host runs.
    pub(crate) fn add_pod(&mut self, cluster: &Cluster<'_>, host: usize) -> Result<Pod> {
        let plugins = &cluster.members[host].builds.running.plugins;
        let runtime = Runtime::new(cluster.hosts[host].netns(), &[plugins]);
        let attachment = self.add_with(cluster, host, &runtime)?;
        Ok(Pod {
            host,
            runtime,
            attachment,
        })
    }

    /// Checks and deletes a pod and adds another, with the plugin of the build that its host has
    /// left since.
    pub(crate) fn replace_pod(&mut self, cluster: &Cluster<'_>, pod: Pod) -> Result<()> {
        let network = network(&cluster.hosts[pod.host], CNI_VERSION)?;
        pod.runtime
            .check(&network, &pod.attachment)
            .context("CNI CHECK")?;
        pod.runtime
            .del(&network, &pod.attachment)
            .context("CNI DEL")?;
        self.add_with(cluster, pod.host, &pod.runtime).map(drop)
    }

    fn add_with(
        &mut self,
        cluster: &Cluster<'_>,
        host: usize,
        runtime: &Runtime,
    ) -> Result<Attachment> {
        let pod = cluster
            .fabric
            .container(&format!("pod{}", self.pods.len()))?;
        let attachment = Attachment::new(pod.name(), pod.netns());
        let added = runtime
            .add(&network(&cluster.hosts[host], CNI_VERSION)?, &attachment)
            .context("CNI ADD")?;
        let (address, _) = addresses(&added.result)?[0];
        for member in &cluster.members {
            wait_reaches(member.client.netns(), address, SOON)?;
        }
        self.pods.push(pod);
        Ok(attachment)
    }

    /// Admits a visitor through the restarted host with its own client, and then through every host
    /// with the client of the build that it does not run.
    pub(crate) fn admit_visitors(&mut self, cluster: &Cluster<'_>, restarted: usize) -> Result<()> {
        let own = (restarted, &cluster.members[restarted].builds.running);
        let others = cluster
            .members
            .iter()
            .map(|member| &member.builds.other)
            .enumerate();
        for (host, build) in [own].into_iter().chain(others) {
            self.admit_visitor(cluster, host, &build.weft)
                .with_context(|| {
                    format!(
                        "with the client of {} on {}",
                        build.name,
                        cluster.hosts[host].name()
                    )
                })?;
        }
        Ok(())
    }

    /// Attaches a container, and changes a policy so that it admits this one instead of the one
    /// before.
    fn admit_visitor(&mut self, cluster: &Cluster<'_>, host: usize, weft: &Path) -> Result<()> {
        let name = format!("visitor{}", self.visitors.len());
        let mut visitor = cluster.fabric.container(&name)?;
        let attached = cluster.hosts[host]
            .weft_from(weft, &["attach", "--name", &name, visitor.netns().name()])?;
        visitor.set_address(first_address(&attached.success("weft attach")?)?);
        cluster.apply(host, weft, &admitting(&name))?;
        for member in &cluster.members {
            wait_resolves(&member.client, &visitor)?;
            wait_admitted(&visitor, &member.web)?;
        }
        if let Some(former) = self.visitors.last() {
            wait_denied(cluster, former)?;
        }
        self.visitors.push(visitor);
        Ok(())
    }
}

fn admitting(name: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: visitor}}
spec:
  podSelector: {{matchLabels: {{app: web}}}}
  ingress:
    - from: [{{podSelector: {{matchLabels: {{name: {name}}}}}}}]
"
    )
}

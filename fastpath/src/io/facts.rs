//! What `weft doctor` wants to know about this host.
//!
//! To find out whether the kernel supports a kind of device, we request one with an invalid name. For an unknown kind the
//! answer is "not supported", for a known one "invalid argument", and nothing is made either way. (The kernel loads the
//! module, as it would at the first real request.)

use std::collections::BTreeSet;
use std::str::FromStr;

use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};

use super::Fastpath;
use super::kernel::ask;
use super::{observe, settings};
use crate::desired::Desired;
use crate::error::Error;
use crate::support::{Facts, Release};

/// A name that no interface can have.
const IMPOSSIBLE: &str = ".";

impl Fastpath {
    /// Finds out what matters to us about this host. Interfaces of ours that are not wanted are reported as leftovers; with
    /// None, all of them.
    ///
    /// # Errors
    /// When the kernel does not answer.
    pub async fn facts(&self, desired: Option<&Desired>) -> Result<Facts, Error> {
        let wanted: BTreeSet<String> =
            desired.map(Desired::links).into_iter().flatten().map(|(name, _)| name).collect();
        Ok(Facts {
            release: release(),
            bridge: self.knows(InfoKind::Bridge).await?,
            veth: self.knows(InfoKind::Veth).await?,
            vxlan: self.knows(InfoKind::Vxlan).await?,
            bridge_netfilter: switch("bridge/bridge-nf-call-iptables"),
            ip_forward: switch("ipv4/ip_forward"),
            answers_probes: self.answers_probes(),
            first_unprivileged_port: setting("ipv4/ip_unprivileged_port_start"),
            leftovers: observe::links(&self.kernel, &self.bridge)
                .await?
                .actual
                .leftovers(&self.bridge, &wanted),
        })
    }

    /// The kernel uses the larger of two settings.
    fn answers_probes(&self) -> Option<bool> {
        let ignore = |interface: &str| setting::<u8>(&format!("ipv4/conf/{interface}/arp_ignore"));
        Some(ignore("all")?.max(ignore(self.bridge.as_str()).unwrap_or_default()) != 8)
    }

    async fn knows(&self, kind: InfoKind) -> Result<bool, Error> {
        let name = kind.to_string();
        let mut request = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind.clone()).name(IMPOSSIBLE);
        if kind == InfoKind::Veth {
            let peer = LinkUnspec::new_with_name(IMPOSSIBLE).build();
            request = request.set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
        }
        match ask(&name, "try", self.kernel.handle.link().add(request.build()).execute()).await {
            Err(error) if error.is(&[libc::EOPNOTSUPP]) => Ok(false),
            Err(error) if error.is(&[libc::EINVAL]) => Ok(true),
            Err(error) => Err(error),
            Ok(()) => Ok(true),
        }
    }
}

/// The version of the running kernel.
pub(super) fn release() -> Option<Release> {
    Release::parse(&std::fs::read_to_string("/proc/sys/kernel/osrelease").ok()?)
}

/// Reads a switch under `/proc/sys/net`, in the namespace of the calling thread.
fn switch(path: &str) -> Option<bool> {
    setting::<u8>(path).map(|value| value != 0)
}

/// Reads a number there.
fn setting<T: FromStr>(path: &str) -> Option<T> {
    settings::read(&format!("net/{path}"))
}

//! Enables forwarding on single interfaces.
//!
//! A bit in the interface's sysctl `tag` records that Weft has done so. Like the forwarding itself,
//! it outlives the router, its state and its nftables tables, but not a reboot.

use std::collections::BTreeSet;

use crate::error::Error;
use crate::io::netlink::Kernel;
use crate::io::settings;
use crate::subnets::forwarding::Forwarding;

/// The bits of the tag for IPv4 and for IPv6.
const BITS: [i32; 2] = [1 << 30, 1 << 29];

/// Returns the interfaces on which Weft has enabled forwarding.
pub(crate) fn tagged() -> BTreeSet<Forwarding> {
    let names = settings::interfaces();
    let all = names.flat_map(|name| {
        [false, true].map(|is_ipv6| Forwarding {
            interface: name.clone(),
            is_ipv6,
        })
    });
    all.filter(Forwarding::is_tagged).collect()
}

impl Forwarding {
    pub(crate) fn is_off(&self) -> bool {
        settings::read(&self.path()) == Some(0)
    }

    pub(crate) fn is_tagged(&self) -> bool {
        settings::read(&self.tag_path()).is_some_and(|tag: i32| tag & self.bit() != 0)
    }

    /// Tags the interface, and enables forwarding. The forwarding filter must already cover it.
    pub(crate) async fn open(&self, kernel: &Kernel) -> Result<(), Error> {
        self.set_tag(kernel, self.bit()).await?;
        settings::write(kernel, &self.path(), 1).await?;
        tracing::info!(
            interface = self.interface,
            ipv6 = self.is_ipv6,
            "enabled forwarding for containers"
        );
        Ok(())
    }

    /// Disables forwarding, unless the host has become a router, and removes the tag.
    pub(crate) async fn close(&self, kernel: &Kernel) -> Result<(), Error> {
        if !settings::is_router(self.is_ipv6) && !self.is_off() {
            settings::write(kernel, &self.path(), 0).await?;
        }
        self.set_tag(kernel, 0).await
    }

    async fn set_tag(&self, kernel: &Kernel, bit: i32) -> Result<(), Error> {
        let tag: i32 = settings::read(&self.tag_path()).unwrap_or_default();
        settings::write(kernel, &self.tag_path(), (tag & !self.bit()) | bit).await
    }

    /// Only IPv4 has a `tag` sysctl, so it holds the bit for IPv6 too.
    fn tag_path(&self) -> String {
        format!("net/ipv4/conf/{}/tag", self.interface)
    }

    fn bit(&self) -> i32 {
        BITS[usize::from(self.is_ipv6)]
    }
}

//! The kernel options that Weft needs, for `weft doctor` and `weft launch --check`.

use weft_nftables::Family::{self, Bridge, Device, Inet, Ipv4};
use weft_problem::{Code, Problem};

use Trial::{Action, Expression, Filter, Link};

/// A request that changes nothing, and that the kernel refuses differently if it lacks an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trial {
    /// A kind of interface.
    Link(&'static str),
    /// An nftables expression.
    Expression(Family, &'static str),
    /// A classic BPF filter on a `clsact` qdisc.
    Filter,
    /// A tc action.
    Action(&'static str),
}

/// An option of the kernel's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KernelOption {
    /// Its name, without `CONFIG_`.
    pub name: &'static str,
    /// Its module.
    pub module: &'static str,
    /// The feature that needs it; `None` if every host does.
    pub feature: Option<&'static str>,
    pub(crate) trial: Trial,
}

const FASTPATH: Option<&str> = Some("fastpath");
const REPLIES: Option<&str> = Some("some replies of Docker's containers");
const CHECKSUMS: Option<&str> = Some("the guard against forged checksums");
const NATIVE: Option<&str> = Some("native routing, and the guard against forged checksums");

/// All options but `br_netfilter`, which cannot be tried: loading it changes the host's bridges.
pub const KERNEL_OPTIONS: [KernelOption; 19] = [
    option("BRIDGE", "bridge", None, Link("bridge")),
    option("VETH", "veth", None, Link("veth")),
    option(
        "NF_TABLES_INET",
        "nf_tables",
        None,
        Expression(Inet, "counter"),
    ),
    option(
        "NF_TABLES_BRIDGE",
        "nf_tables",
        None,
        Expression(Bridge, "counter"),
    ),
    option("NFT_CT", "nft_ct", None, Expression(Inet, "ct")),
    option("NFT_NAT", "nft_nat", None, Expression(Inet, "nat")),
    option("NFT_MASQ", "nft_masq", None, Expression(Inet, "masq")),
    option("NFT_LIMIT", "nft_limit", None, Expression(Inet, "limit")),
    option(
        "NFT_FIB_INET",
        "nft_fib_inet",
        None,
        Expression(Inet, "fib"),
    ),
    option("VXLAN", "vxlan", FASTPATH, Link("vxlan")),
    option(
        "NET_CLS_BPF",
        "cls_bpf",
        Some("safe firewall reloads"),
        Filter,
    ),
    option(
        "NFT_CONNLIMIT",
        "nft_connlimit",
        Some("conntrack limits"),
        Expression(Inet, "connlimit"),
    ),
    option(
        "NFT_NUMGEN",
        "nft_numgen",
        Some("VIPs with several backends"),
        Expression(Inet, "numgen"),
    ),
    option(
        "NFT_SOCKET",
        "nft_socket",
        REPLIES,
        Expression(Ipv4, "socket"),
    ),
    option(
        "NFT_REJECT_IPV4",
        "nft_reject_ipv4",
        REPLIES,
        Expression(Ipv4, "reject"),
    ),
    option("IFB", "ifb", CHECKSUMS, Link("ifb")),
    option("NET_ACT_MIRRED", "act_mirred", CHECKSUMS, Action("mirred")),
    option(
        "NFT_FWD_NETDEV",
        "nft_fwd_netdev",
        NATIVE,
        Expression(Device, "fwd"),
    ),
    option("NFT_HASH", "nft_hash", NATIVE, Expression(Device, "hash")),
];

const fn option(
    name: &'static str,
    module: &'static str,
    feature: Option<&'static str>,
    trial: Trial,
) -> KernelOption {
    KernelOption {
        name,
        module,
        feature,
        trial,
    }
}

impl KernelOption {
    /// Returns the problem of a kernel without this option; `None` if only a feature needs it,
    /// which has a problem of its own where it is used.
    pub fn problem(&self) -> Option<Problem> {
        let module = self.module;
        // The kernel loads these modules on demand, so `modprobe` alone would fail too.
        let remedy = format!(
            "install and allow the module {module}, or use a kernel with it; after an upgrade of \
             the kernel, reboot"
        );
        let problem = Problem::error(Code::ModuleMissing, module, self.absence(), remedy);
        self.feature.is_none().then_some(problem)
    }

    /// Says that the kernel lacks this option.
    pub fn absence(&self) -> String {
        let Self { name, module, .. } = self;
        let need = self.feature.unwrap_or("every container");
        format!("the kernel lacks CONFIG_{name} (module {module}), which is needed for {need}")
    }
}

/// What the kernel lacks, and leftover Weft interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Support {
    /// The options that the kernel lacks.
    pub missing: Vec<KernelOption>,
    /// Interfaces that are marked as Weft's but are not in the desired state.
    pub leftovers: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_names_every_module() {
        let guide = include_str!("../../../docs/installation.md");
        for KernelOption { module, .. } in KERNEL_OPTIONS {
            assert!(guide.contains(&format!("`{module}`")), "{module}");
        }
    }
}

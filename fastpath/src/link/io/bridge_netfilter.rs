//! Loads the module `br_netfilter`, without which network policies and kube-proxy see no packets
//! between containers.

use std::path::Path;
use std::sync::Once;

use crate::error::Error;
use crate::io::settings;

/// The module's sysctl directory, which exists only while it is loaded.
const SETTINGS: &str = "/proc/sys/net/bridge";

/// Ensures that `br_netfilter` is loaded, so that the firewall sees bridged packets.
///
/// # Errors
/// Returns [`Error::Refused`], with instructions, if the module is missing and cannot be loaded.
pub fn check_bridge_netfilter() -> Result<(), Error> {
    if load() {
        return Ok(());
    }
    let cause = "bridged packets bypass the firewall, because the kernel module br_netfilter is \
                 not loaded: run `modprobe br_netfilter`, and add it to /etc/modules-load.d to \
                 load it at boot";
    Err(Error::refused("policies and services", cause))
}

/// Returns whether the firewall sees the IPv4 and the IPv6 packets that a bridge forwards.
/// `is_requested` is the bridge's own option.
pub fn sees_bridged_packets(is_requested: bool) -> [bool; 2] {
    ["iptables", "ip6tables"].map(|tables| {
        let for_all = settings::read::<u8>(&format!("net/bridge/bridge-nf-call-{tables}"));
        for_all.is_some_and(|for_all| for_all != 0 || is_requested)
    })
}

/// Loads `br_netfilter` if it is missing, and returns whether it is now loaded.
fn load() -> bool {
    // Request the module only once, because the kernel ignores repeated requests.
    static REQUEST: Once = Once::new();
    if !Path::new(SETTINGS).exists() {
        REQUEST.call_once(request);
    }
    Path::new(SETTINGS).exists()
}

fn request() {
    if let Err(error) = weft_nftables::request_bridge_netfilter() {
        return tracing::warn!(%error, "cannot request the module br_netfilter");
    }
    tracing::info!("requested loading of the kernel module br_netfilter");
    // By default `br_netfilter` passes the packets of all bridges to netfilter, which may cut off
    // virtual machines on other bridges. Turn that off; our bridge enables it with a per-bridge
    // option. Write errors are ignored: in a pod these sysctls are read-only.
    for tables in ["iptables", "ip6tables", "arptables"] {
        let _ = std::fs::write(format!("{SETTINGS}/bridge-nf-call-{tables}"), "0");
    }
}

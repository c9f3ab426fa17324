//! What only some hosts have: a VRF, virtual machines on a bridge, a second NIC, and a VPN.
//!
//! ```text
//!   console ── VRF ─┐         ┌─ eth2 ══ peer
//!                   ├─ host ──┤
//!   vm1, vm2 ── vmbr9         └─ the rules of wg-quick
//! ```
//!
//! The console and the virtual machines have address spaces of their own. They use addresses that
//! mean something to Weft, which must leave them alone all the same.

use anyhow::{Context as _, Result, ensure};
use ipnet::Ipv4Net;
use rand::RngExt as _;
use rand::rngs::StdRng;
use weft_tests::{Machine, deadline};

use super::LIMIT;

/// The host's addresses in its VRF.
pub(super) const MANAGEMENT: [&str; 2] = ["192.168.50.2", "192.168.50.3"];
/// The address of `vm2` in the VXLAN tunnel from `vm1`.
pub(super) const TUNNELLED: &str = "192.168.60.2";
/// The network of the second NIC.
const PRIVATE_LAN: &str = "10.99.2.0/24";
/// The bytes that VXLAN adds to a packet, and those of the headers of a ping.
const VXLAN_OVERHEAD: u32 = 50;
const PING_OVERHEAD: u32 = 28;

/// Removes the rules of the VPN, if there are any.
pub(super) const STOP_VPN: &str = "for ip in 'ip -4' 'ip -6'; do
    $ip rule del table 51820 || true; $ip rule del table main suppress_prefixlength 0 || true
done";
/// As wg-quick adds them. Without a priority, they precede all other rules.
pub(super) const START_VPN: &str = "for ip in 'ip -4' 'ip -6'; do
    $ip rule add not fwmark 51820 table 51820; $ip rule add table main suppress_prefixlength 0
done";

#[derive(Clone, Copy, Debug)]
pub(super) struct Equipment {
    pub(super) has_vrf: bool,
    /// The first three bytes of the virtual machines' addresses.
    pub(super) machines: Option<&'static str>,
    /// The MTU of a second NIC, whose network is trusted.
    pub(super) private_mtu: Option<u32>,
    pub(super) has_vpn: bool,
}

impl Equipment {
    /// Any 16 seeds in a row have every combination. The factor spreads the four things over few.
    pub(super) fn new(seed: u64, rng: &mut StdRng) -> Self {
        let has = |bit: u32| seed.wrapping_mul(7) & (1 << bit) != 0;
        // A trusted subnet, the default range, and a subnet that the peer announces.
        let machines = ["10.99.2", "10.32.0", "10.77.0"][rng.random_range(0..3)];
        let private_mtu = [1450, 9000][rng.random_range(0..2)];
        Self {
            has_vpn: has(0),
            machines: has(1).then_some(machines),
            has_vrf: has(2),
            private_mtu: has(3).then_some(private_mtu),
        }
    }

    /// The flags for `weft init` and `weft join`.
    pub(super) fn flags(self) -> String {
        let trust = |_| format!("--trusted-subnets {PRIVATE_LAN}");
        self.private_mtu.map(trust).unwrap_or_default()
    }

    /// The commands for each boot. The console uses an address of `range`.
    pub(super) fn boot_script(self, range: Ipv4Net) -> String {
        let mut script = vec!["set -e".to_owned()];
        if self.has_vpn {
            // The tunnel's table leads where the default route does, so no probe can tell. At a
            // real boot there is no other rule, and the kernel chooses these priorities.
            script.push(
                "ip route replace default via 10.99.0.254 table 51820
                ip route replace default via fd99::254 table 51820
                for ip in 'ip -4' 'ip -6'; do
                    $ip rule add not fwmark 51820 table 51820 priority 32765
                    $ip rule add table main suppress_prefixlength 0 priority 32764
                done"
                    .to_owned(),
            );
        }
        if self.has_vrf {
            let [first, second, ..] = range.network().octets();
            let [one, other] = MANAGEMENT;
            script.push(format!(
                "sysctl net.ipv4.tcp_l3mdev_accept=1
                ip link add mgmt up type vrf table 1001
                ip link add eth9 up master mgmt type veth peer eth0 netns console
                ip address add {one}/24 dev eth9; ip address add {other}/24 dev eth9
                ip -n console link set eth0 up
                ip -n console address add 192.168.50.1/24 dev eth0
                ip route add default via 192.168.50.1 table 1001
                log_in_from() {{
                    ip -n console address add $1 dev eth0
                    ip -n console route add $2 dev eth0 src $1
                }}
                log_in_from 10.77.0.9 {one}
                log_in_from {first}.{second}.0.200 {other}
                ip route add {first}.{second}.0.192/26 via 192.168.50.1 table 1001"
            ));
        }
        if let Some(network) = self.machines {
            script.push(format!(
                "ip link add vmbr9 up type bridge nf_call_iptables 1
                for n in 1 2; do
                    ip link add tap$n up master vmbr9 type veth peer eth0 netns vm$n
                    ip -n vm$n link set eth0 up
                    ip -n vm$n address add {network}.20$n/24 dev eth0
                    ip -n vm$n link add tunnel up type vxlan id 1 dstport 6784 dev eth0 \
                        remote {network}.20$((3 - n))
                    ip -n vm$n address add 192.168.60.$n/24 dev tunnel
                done"
            ));
        }
        script.join("\n")
    }

    /// Lays the cable between the second NICs, which a loss of power removes.
    pub(super) fn connect(self, host: &Machine, peer: &Machine) -> Result<()> {
        let Some(mtu) = self.private_mtu else {
            return Ok(());
        };
        let ends = [host, peer].map(|machine| machine.host().netns());
        if ends[0].ip("link show eth2").is_ok() {
            return Ok(());
        }
        let other = ends[1].name();
        ends[0].ip(&format!("link add eth2 type veth peer eth2 netns {other}"))?;
        for (number, end) in (1..).zip(ends) {
            end.ip("link set eth2 addrgenmode none")?;
            end.ip(&format!("link set eth2 mtu {mtu} up"))?;
            end.ip(&format!("address add 10.99.2.{number}/24 dev eth2"))?;
        }
        Ok(())
    }

    /// Containers get the MTU of the trusted NIC, and can use all of it. Within a site, that NIC
    /// carries them on fastpath.
    pub(super) fn check_mtu(self, host: &Machine, peer: &Machine, is_one_site: bool) -> Result<()> {
        let expected = self.private_mtu.unwrap_or(1500) - VXLAN_OVERHEAD;
        let status = host.host().status()?;
        let mtu = status["mtu"].as_u64().context("no MTU")?;
        ensure!(mtu == u64::from(expected), "the MTU is {mtu}");
        if is_one_site && self.private_mtu.is_some() {
            host.host().wait_datapath(peer.host(), "fastpath", LIMIT)?;
        }
        let size = expected - PING_OVERHEAD;
        let ping = format!("ip netns exec user ping -4 -c 1 -W 1 -M do -s {size} web");
        deadline::until(&ping, LIMIT, || peer.shell(&ping).map(Some)).map(drop)
    }
}

//! What programs in containers do to their own routes, rules and firewall.

use std::process::Command;

use anyhow::Result;
use weft_tests::Netns;

use super::super::SOON;

/// The rules of wg-quick, which exempt the subnets of the main table from the tunnel. This one is
/// down, so that a client fails at once.
const WG_QUICK: &str = "for ip in 'ip -4' 'ip -6'; do
    $ip rule | grep -q 51820 && continue
    $ip route add unreachable default table 51820
    $ip rule add not fwmark 51820 table 51820
    $ip rule add table main suppress_prefixlength 0
done";

/// Admits only the subnets of the main table, each on its interface, and adds a rule for them.
const KILL_SWITCH: &str = "iptables -F
iptables -A OUTPUT -o lo -j ACCEPT
iptables -A OUTPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
ip -4 route show scope link | while read subnet _ interface _; do
    iptables -A OUTPUT -o $interface -d $subnet -j ACCEPT
    ip rule add to $subnet lookup main priority 98 2>/dev/null || true
done
iptables -A OUTPUT -j REJECT";

/// Deletes what Weft has written for several networks. On a bridge it does nothing.
const CLEAN_UP: &str = "ip rule | grep -q 6783 || exit 0
ip route flush table 6783
nft delete table ip weftreplies 2>/dev/null || true
ip rule del table 6783";

/// A script that a container runs after each change of its networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Habit {
    None,
    WgQuick,
    KillSwitch,
    CleanUp,
}

impl Habit {
    pub(super) const ALL: [Self; 5] = [
        Self::None,
        Self::None,
        Self::WgQuick,
        Self::KillSwitch,
        Self::CleanUp,
    ];

    pub(super) fn run(self, container: &Netns) -> Result<()> {
        let script = match self {
            Self::None => return Ok(()),
            Self::WgQuick => WG_QUICK,
            Self::KillSwitch => KILL_SWITCH,
            Self::CleanUp => CLEAN_UP,
        };
        let outcome = container.execute(Command::new("sh").args(["-ec", script]), "", SOON)?;
        outcome.success(script).map(drop)
    }

    /// Whether the container can still answer a client outside its subnets.
    pub(super) fn answers_outside(self) -> bool {
        self != Self::WgQuick
    }
}

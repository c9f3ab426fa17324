//! The systems that are compared. Each connects the two containers of a stage, by the commands that
//! its users type.

mod nebula;
mod policies;
mod weft;
mod wireguard;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::traffic::wait_reaches;

use crate::stage::Stage;
pub(crate) use nebula::version as nebula_version;
pub(crate) use policies::enforce;
pub(crate) use weft::{SECRET, cipher, encrypted};
pub(crate) use wireguard::remove_sockets;

/// A method of connecting containers on two hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum System {
    /// The hosts route, without a tunnel and without any rule.
    Routed,
    /// A bridge and a VXLAN device of the kernel, made by hand.
    Vxlan,
    /// Weft's unencrypted VXLAN datapath.
    Fastpath,
    /// Fastpath with the routers suspended and their nftables rules flushed, which the caller must
    /// do.
    NoRules,
    /// Kernel VXLAN on hosts with rules like Docker's.
    VxlanDocker,
    /// Sleeve on such hosts.
    SleeveDocker,
    /// Fastpath on such hosts.
    FastpathDocker,
    /// The same with 1,000 network policies for 5,000 containers.
    Policies,
    /// Weft with native routing: unencrypted and without a tunnel.
    Native,
    /// The kernel's WireGuard.
    Wireguard,
    /// WireGuard in user space.
    WireguardGo,
    /// Nebula, with AES-256-GCM.
    Nebula,
    /// Weft, encrypted.
    Sleeve,
    /// The same with libpcap.
    Pcap,
    /// Sleeve with WireGuard's cipher, ChaCha20-Poly1305.
    SleeveChaCha,
    /// Weft between the gateways of two sites.
    Sites,
}

impl System {
    /// The name of its row.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Routed => "routed",
            Self::Vxlan => "vxlan",
            Self::Fastpath => "fastpath",
            Self::NoRules => "no-rules",
            Self::VxlanDocker => "vxlan-docker",
            Self::SleeveDocker => "sleeve-docker",
            Self::FastpathDocker => "fastpath-docker",
            Self::Policies => "policies",
            Self::Native => "native",
            Self::Wireguard => "wireguard",
            Self::WireguardGo => "wireguard-go",
            Self::Nebula => "nebula",
            Self::Sleeve => "sleeve",
            Self::Pcap => "pcap",
            Self::SleeveChaCha => "sleeve-chacha",
            Self::Sites => "sites",
        }
    }

    /// Builds the system on a fresh stage, and waits until the containers reach each other.
    pub(crate) fn build(self, mut stage: Stage) -> Result<Stage> {
        if matches!(
            self,
            Self::VxlanDocker | Self::SleeveDocker | Self::FastpathDocker | Self::Policies
        ) {
            stage.add_docker_rules()?;
        }
        self.connect(&mut stage)
            .with_context(|| format!("cannot set up {}", self.name()))?;
        wait_reaches(
            stage.containers[0].netns(),
            stage.containers[1].address(),
            Duration::from_secs(20),
        )?;
        Ok(stage)
    }

    fn connect(self, stage: &mut Stage) -> Result<()> {
        match self {
            Self::Routed => routed(stage),
            Self::Vxlan | Self::VxlanDocker => vxlan(stage),
            Self::Fastpath | Self::NoRules | Self::FastpathDocker => {
                weft::clear(stage, &[], "fastpath")
            }
            Self::Policies => {
                weft::clear(stage, &[], "fastpath").and_then(|()| enforce(stage, 1000))
            }
            Self::Native => weft::clear(stage, &["--native-routing", "eth0"], "native"),
            Self::Wireguard => wireguard::in_kernel(stage),
            Self::WireguardGo => wireguard::in_user_space(stage),
            Self::Nebula => nebula::connect(stage),
            Self::Sleeve | Self::SleeveDocker => encrypted(stage, &["--capture", "vnet"]),
            Self::Pcap => encrypted(stage, &["--capture", "pcap"]),
            Self::SleeveChaCha => encrypted(
                stage,
                &["--capture", "vnet", "--cipher", "chacha20-poly1305"],
            ),
            Self::Sites => weft::gateways(stage),
        }
    }

    /// Whether this is a Weft system whose packets never pass through a router process.
    pub(crate) fn is_carried_by_kernel(self) -> bool {
        matches!(
            self,
            Self::Fastpath | Self::NoRules | Self::FastpathDocker | Self::Policies | Self::Native
        )
    }

    /// Fails if Weft switched datapaths during the measurement.
    pub(crate) fn verify(self, stage: &Stage) -> Result<()> {
        match self {
            Self::Routed
            | Self::Vxlan
            | Self::VxlanDocker
            | Self::Wireguard
            | Self::WireguardGo
            | Self::Nebula => Ok(()),
            Self::Fastpath | Self::NoRules | Self::FastpathDocker | Self::Policies => {
                weft::is_on(stage, "fastpath")
            }
            Self::Native => weft::is_on(stage, "native"),
            Self::Sleeve | Self::SleeveDocker | Self::Pcap | Self::SleeveChaCha | Self::Sites => {
                weft::is_on(stage, "sleeve")
            }
        }
    }
}

/// Returns the path of a program that `peers.sh` has put into the target directory.
fn peer_program(name: &str) -> Result<PathBuf> {
    let directory =
        std::env::var_os("WEFT_BENCH_DIR").context("WEFT_BENCH_DIR is not set; use make")?;
    let program = Path::new(&directory).join(name);
    ensure!(
        program.exists(),
        "there is no {}; tests/bench/peers.sh fetches it",
        program.display()
    );
    Ok(program)
}

fn routed(stage: &mut Stage) -> Result<()> {
    stage.route_containers(1500)?;
    for (near, far) in [(0, 1), (1, 0)] {
        let router = if stage.wan.is_some() {
            stage.fabric.netns()
        } else {
            stage.hosts[near].netns()
        };
        router.ip(&format!(
            "route add {} via {}",
            Stage::subnet(far),
            stage.hosts[far].address()
        ))?;
    }
    Ok(())
}

fn vxlan(stage: &mut Stage) -> Result<()> {
    for (near, far) in [(0, 1), (1, 0)] {
        stage.plug_in(near, &format!("10.77.0.{}", near + 1), 1450)?;
        let (host, local, remote) = (
            stage.hosts[near].netns(),
            stage.hosts[near].address(),
            stage.hosts[far].address(),
        );
        host.ip("link add name br0 up type bridge")?;
        host.ip(&format!(
            "link add name vx0 mtu 1450 master br0 up type vxlan id 77 local {local} remote \
             {remote} dstport 4789 nolearning noudpcsum"
        ))?;
        host.ip("link set dev port master br0")?;
    }
    Ok(())
}

//! This build, with each of its carriers, launched and attached as its users do.

mod policies;

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_tests::host::{connection, mesh, settle};
use weft_tests::{Fabric, Host, deadline};

use super::{Description, Role, System};
use crate::stage::Stage;

/// How long the carrier asked for may take to be the one in use.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(6);

const SECRET: &str = "a secret of the bench, as good as any";

/// One way to launch it.
#[derive(Debug, Clone)]
pub(super) struct Weft {
    description: Description,
    arguments: &'static [&'static str],
    secret: bool,
    carrier: &'static str,
    /// Whether the hosts track connections.
    tracks: bool,
    /// How many network policies there are.
    policies: usize,
}

const fn ours(
    name: &'static str,
    about: &'static str,
    arguments: &'static [&'static str],
    secret: bool,
) -> Weft {
    let description = Description { name, role: Role::Ours, about };
    Weft { description, arguments, secret, carrier: "sleeve", tracks: false, policies: 0 }
}

/// Every carrier. Sleeve is always encrypted.
pub(super) const ALL: [Weft; 6] = [
    Weft { carrier: "fastpath", ..ours("fastpath", "weft, fastpath, clear", &[], false) },
    Weft {
        carrier: "fastpath",
        tracks: true,
        ..ours(
            "fastpath-tracked",
            "the same on hosts that track connections, as Docker has them do",
            &[],
            false,
        )
    },
    Weft {
        carrier: "fastpath",
        policies: 1000,
        ..ours("fastpath-policies", "fastpath with 1,000 network policies for 5,000 containers", &[], false)
    },
    Weft {
        carrier: "direct",
        ..ours("direct", "weft, without a tunnel, clear", &["--direct", "eth0"], false)
    },
    ours("vnet-sealed", "weft, sleeve through a packet socket, encrypted", &["--capture", "vnet"], true),
    ours("pcap-sealed", "weft, sleeve through libpcap, encrypted", &["--capture", "pcap"], true),
];

impl System for Weft {
    fn description(&self) -> Description {
        self.description.clone()
    }

    fn version(&self) -> Option<String> {
        version()
    }

    fn up(&self, _fabric: &Fabric, mut stage: Stage) -> Result<Stage> {
        if self.secret {
            stage.hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
        }
        mesh(&mut stage.hosts, self.arguments)?;
        attach(&mut stage)?;
        if self.tracks {
            stage.hosts.iter().try_for_each(|host| filter(host, "ct state new accept"))?;
        }
        if self.policies > 0 {
            policies::enforce(&stage, self.policies)?;
        }
        wait_verified(self, &stage)?;
        Ok(stage)
    }

    fn verify(&self, stage: &Stage) -> Result<()> {
        for (near, far) in [(0, 1), (1, 0)] {
            let status = stage.hosts[near].status()?;
            self.is_carrier(&stage.hosts[near], connection(&status, stage.hosts[far].name()))?;
        }
        Ok(())
    }
}

impl Weft {
    fn is_carrier(&self, host: &Host, connection: Option<&Value>) -> Result<()> {
        let connection = connection.context("status shows no established connection")?;
        let word = |key: &str| connection[key].as_str().unwrap_or("nothing").to_owned();
        ensure!(
            connection["carrier"] == self.carrier,
            "status of {} says {}, because: {}",
            host.name(),
            word("carrier"),
            word("reason")
        );
        ensure!(connection["encrypted"] == self.secret, "status says encrypted: {}", connection["encrypted"]);
        Ok(())
    }
}

/// Two sites with a gateway in each, which is also where the container is.
pub(super) struct Gateways;

impl System for Gateways {
    fn description(&self) -> Description {
        Description { name: "sites", role: Role::Gateway, about: "weft, a gateway in each of two sites" }
    }

    fn version(&self) -> Option<String> {
        version()
    }

    fn up(&self, _fabric: &Fabric, mut stage: Stage) -> Result<Stage> {
        let first = format!("quic://{}", stage.hosts[0].address());
        for (host, words) in stage.hosts.iter_mut().zip([&["east"][..], &["west", &first]]) {
            host.set_secret(SECRET);
            host.launch(&[&["--gateway", "--site"], words].concat())?;
        }
        settle(&mut stage.hosts)?;
        attach(&mut stage)?;
        wait_verified(self, &stage)?;
        Ok(stage)
    }

    fn verify(&self, stage: &Stage) -> Result<()> {
        for (near, far) in [(0, 1), (1, 0)] {
            let status = stage.hosts[near].status()?;
            let connection = connection(&status, stage.hosts[far].name()).context("no session")?;
            ensure!(connection["transport"] == "quic", "the session goes over {}", connection["transport"]);
            ensure!(connection["carrier"] == "sleeve", "the carrier is {}", connection["carrier"]);
        }
        Ok(())
    }
}

/// Connects the containers of a stage by sleeve, with these arguments for both routers.
pub(crate) fn encrypted(mut stage: Stage, arguments: &[&str]) -> Result<Stage> {
    stage.hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
    mesh(&mut stage.hosts, arguments)?;
    attach(&mut stage)?;
    Ok(stage)
}

/// Adds a firewall rule to a host.
pub(crate) fn filter(host: &Host, rule: &str) -> Result<()> {
    let rules =
        format!("table ip bench {{\nchain in {{\ntype filter hook input priority 0;\n{rule}\n}}\n}}\n");
    let mut nft = Command::new("nft");
    host.netns().execute(nft.args(["-f", "-"]), &rules, Duration::from_secs(5))?.success("nft")?;
    Ok(())
}

fn attach(stage: &mut Stage) -> Result<()> {
    let Stage { hosts, containers, .. } = stage;
    hosts.iter().zip(containers).try_for_each(|(host, container)| host.attach(container).map(drop))
}

/// Waits until the row is what it says it is.
fn wait_verified(system: &dyn System, stage: &Stage) -> Result<()> {
    let begin = deadline::now();
    while let Err(error) = system.verify(stage) {
        ensure!(begin.elapsed() < CARRIER_TIMEOUT, "after {CARRIER_TIMEOUT:?} {error:#}");
        deadline::pause(Duration::from_millis(100));
    }
    Ok(())
}

fn version() -> Option<String> {
    let mut weft = Command::new(weft_tests::host::binary().ok()?);
    weft.arg("--version");
    super::ask(weft, "").ok().map(|line| line.trim().to_owned())
}

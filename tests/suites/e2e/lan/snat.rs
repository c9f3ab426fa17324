//! The source that a backend on another host sees: an external client's own address, and for a
//! container the SNAT address of the candidate.
//!
//! ```text
//!   outside ── LAN ── host1 ── mesh ── host2 ── web
//!                       └── front
//! ```

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::policies::file::apply;
use weft_tests::problems::{Code, wait_problem};
use weft_tests::{Container, Fabric, Host, deadline, host, scenario};

use super::visits::{Greeter, PORT, visit, wait_greeting};
use super::{SOON, VIP};

const SHORTLY: Duration = Duration::from_millis(300);
const INGRESS: SocketAddr = SocketAddr::new(VIP, 443);
const PUBLISH: [&str; 3] = ["publish", "10.99.1.50:443", "web:8443"];

struct Lab {
    hosts: Vec<Host>,
    outside: Host,
    web: (Container, Greeter),
    front: Container,
}

impl Lab {
    fn new(fabric: &Fabric, range: &str, web_flags: &[&str]) -> Result<Self> {
        let mut hosts = vec![fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        let outside = fabric.host_on("outside", &[1])?;
        host::cluster(&mut hosts, &["--range", range])?;
        let mut web = fabric.container("web")?;
        let greeter = Greeter::start(web.netns(), "web")?;
        hosts[1].attach_with(&mut web, &[&["--name", "web"], web_flags].concat())?;
        let mut front = fabric.container("front")?;
        let mut flags = vec!["--name", "front"];
        if range == "none" {
            hosts[0].expect(&["expose", "10.5.0.1/24"])?;
            flags.extend(["--address", "10.5.0.2/24"]);
        }
        hosts[0].attach_with(&mut front, &flags)?;
        Ok(Self {
            front,
            hosts,
            outside,
            web: (web, greeter),
        })
    }

    /// Admits only the LAN and containers.
    fn admit(&self, fabric: &Fabric) -> Result<()> {
        let policy =
            "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web},
            spec: {podSelector: {}, ingress: [{from: [{podSelector: {}},
              {ipBlock: {cidr: 10.99.1.0/24}}]}]}}";
        apply(fabric, &self.hosts[0], policy).map(drop)
    }

    /// Returns the source address that the backend sees for `front`.
    fn source(&self) -> Result<IpAddr> {
        Ok(wait_greeting(self.front.netns(), INGRESS, |_| true)?.client)
    }

    /// Waits until the backend sees the client on the LAN with this address.
    fn wait_outside_as(&self, address: impl Into<IpAddr>) -> Result<()> {
        let address = address.into();
        wait_greeting(self.outside.netns(), INGRESS, |said| said.client == address).map(drop)
    }

    fn bridge_has(&self, address: IpAddr) -> Result<bool> {
        let listed = self.hosts[0].netns().ip("-o addr show dev weft")?;
        Ok(listed.contains(&format!(" {address}/")))
    }

    fn used(&self) -> Result<Option<u64>> {
        Ok(self.hosts[0].status()?["ipam"]["used"].as_u64())
    }
}

#[test]
fn the_snat_address_outlasts_a_restart_and_ends_with_the_vip() -> Result<()> {
    scenario(|fabric| {
        let mut lab = Lab::new(fabric, "10.32.0.0/12", &[])?;
        lab.admit(fabric)?;
        lab.hosts[0].expect(&PUBLISH)?;
        lab.wait_outside_as(lab.outside.address())?;
        let source = lab.source()?;
        let own = lab.hosts[0].status()?["peer"]["bridge_addresses"].clone();
        ensure!(own.as_array().is_some_and(|all| all.len() == 1) && own[0] != source.to_string());
        let shown = lab.hosts[0].status()?["peer"]["snat_addresses"].take();
        ensure!(shown == serde_json::json!([source]), "{shown}");
        ensure!(
            lab.hosts[0]
                .expect(&["status"])?
                .contains(&format!(" {source}, "))
        );
        ensure!(
            lab.hosts[0]
                .weft(&["ipam", "release", "--id", "/snat"])?
                .code
                != 0
        );
        // An egress policy that excepts the host's addresses does not know this one.
        let netns = lab.hosts[0].netns();
        let _service = netns.run(|| Ok(TcpListener::bind("0.0.0.0:514")?))?;
        let connect = || Ok(TcpStream::connect_timeout(&(source, 514).into(), SHORTLY));
        ensure!(lab.web.0.netns().run(connect)?.is_err());

        for is_state_lost in [false, true] {
            lab.hosts[0].kill()?;
            if is_state_lost {
                for entry in std::fs::read_dir(lab.hosts[0].state_dir())? {
                    let entry = entry?;
                    if entry.file_name().to_string_lossy().starts_with("state") {
                        std::fs::remove_file(entry.path())?;
                    }
                }
            }
            lab.hosts[0].launch(&[])?;
            let status = lab.hosts[0].wait_ready()?;
            ensure!(status["peer"]["bridge_addresses"] == own, "{status:#}");
            ensure!(lab.source()? == source || is_state_lost);
        }

        let source = lab.source()?;
        lab.hosts[0].expect(&["publish", "--remove", PUBLISH[1]])?;
        deadline::until_true("the address is free again", SOON, || {
            Ok(!lab.bridge_has(source)? && lab.used()? == Some(2))
        })
        .map(drop)
    })
}

#[test]
fn a_vip_works_in_a_full_range_and_takes_a_free_address_only_for_policies() -> Result<()> {
    scenario(|fabric| {
        let lab = Lab::new(fabric, "10.32.0.0/29", &[])?;
        for host in &lab.hosts {
            host.expect(&["expose"])?;
        }
        for id in ["a", "b"] {
            lab.hosts[0].allocated(id)?;
        }
        lab.hosts[0].expect(&PUBLISH)?;
        let bridge = lab.source()?;

        lab.admit(fabric)?;
        lab.wait_outside_as(lab.outside.address())?;
        lab.hosts[0].expect(&["ipam", "release", "--id", "a"])?;
        wait_greeting(lab.front.netns(), INGRESS, |said| said.client != bridge).map(drop)
    })
}

#[test]
fn without_ipam_a_container_gets_the_bridge_address_and_policies_judge_an_external_client()
-> Result<()> {
    scenario(|fabric| {
        let lab = Lab::new(fabric, "none", &["--address", "10.5.0.9/24"])?;
        lab.hosts[0].expect(&PUBLISH)?;
        ensure!(lab.source()? == IpAddr::from([10, 5, 0, 1]));

        // The backend's host has no address, and so cannot be its gateway.
        lab.admit(fabric)?;
        lab.wait_outside_as(weft_api::DNS_ADDRESS)?;
        let problem = wait_problem(&lab.hosts[1], Code::VipHidesClient)?;
        ensure!(problem.message.contains("web has no default route"));
        lab.hosts[1].expect(&["expose", "10.5.0.3/24"])?;
        lab.wait_outside_as(lab.outside.address())
    })
}

#[test]
fn a_backend_gets_no_external_access_by_its_return_path() -> Result<()> {
    scenario(|fabric| {
        let lab = Lab::new(fabric, "10.32.0.0/12", &[])?;
        let neighbour = fabric.host("neighbour")?;
        lab.hosts[0].expect(&PUBLISH)?;
        lab.wait_outside_as(lab.outside.address())?;
        ensure!(visit(lab.web.0.netns(), (neighbour.address(), PORT))?.is_err());
        let is_dropped =
            |status: &serde_json::Value| status["drops"]["no-external-access"].as_u64() > Some(0);
        lab.hosts[1].wait_status("the attempt is dropped", SOON, is_dropped)?;
        Ok(())
    })
}

#[test]
fn two_clusters_on_a_host_each_use_their_own_snat_address_and_return_path() -> Result<()> {
    scenario(|fabric| {
        let lab = Lab::new(fabric, "10.32.0.0/12", &[])?;
        lab.admit(fabric)?;
        lab.hosts[0].expect(&PUBLISH)?;
        let source = lab.source()?;

        let mut others = [lab.hosts[0].again("other1")?, lab.hosts[1].again("other2")?];
        let flags = "--bridge weft2 --port 7783 --vxlan-port 7784 --range 10.48.0.0/12 \
                     --metrics none --no-dns";
        let peers = [1, 0].map(|peer| format!("{}:7783", others[peer].address()));
        for (other, peer) in others.iter_mut().zip(&peers) {
            other.launch(&Vec::from_iter(flags.split(' ').chain([peer.as_str()])))?;
        }
        host::settle(&mut others)?;
        let mut shop = fabric.container("shop")?;
        let _greeter = Greeter::start(shop.netns(), "shop")?;
        others[1].attach_with(&mut shop, &["--name", "shop"])?;
        others[0].expect(&["publish", "10.99.1.51:443", "shop:8443"])?;

        let other = SocketAddr::from(([10, 99, 1, 51], 443));
        wait_greeting(lab.outside.netns(), other, |said| {
            said.server == "shop" && said.client == lab.outside.address()
        })?;
        lab.wait_outside_as(lab.outside.address())?;
        ensure!(lab.source()? == source);
        Ok(())
    })
}

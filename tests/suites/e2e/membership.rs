//! Admins, members and tokens, on hosts that are set up with `weft init`, `weft token` and
//! `weft join`.
//!
//! `recipes.rs` runs the rotation of the secret as its guide describes it.

mod admins;
mod automation;
mod removal;
mod rotation;
mod tokens;

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::host::first_address;
use weft_tests::policies::file::WEB;
use weft_tests::traffic::{
    ECHO_PORT, Echo, Pinger, bind_udp, udp_round_trip, udp_send, wait_reaches,
};
use weft_tests::{Container, Fabric, Host, Machine, deadline};

use crate::setup::{stop_router, weft};

const SECOND: Duration = Duration::from_secs(1);
pub(crate) const SOON: Duration = Duration::from_secs(20);

/// A machine, and what an operator does on it.
pub(crate) struct Server<'a> {
    fabric: &'a Fabric,
    pub(crate) machine: Machine,
}

impl<'a> Server<'a> {
    fn new(fabric: &'a Fabric, host: Host) -> Result<Self> {
        Ok(Self {
            fabric,
            machine: Machine::start(fabric, host)?,
        })
    }

    pub(crate) fn host(&self) -> &Host {
        self.machine.host()
    }

    pub(crate) fn shell(&self, command: &str) -> Result<String> {
        self.machine.shell(command)
    }

    /// Runs a command of `weft` that must succeed, and returns its standard output.
    pub(crate) fn weft(&self, arguments: &str) -> Result<String> {
        self.shell(&format!("./weft {arguments}"))
    }

    /// Runs a command of `weft` that must exit with this code and print these words.
    pub(crate) fn says(&self, arguments: &str, code: i32, words: &str) -> Result<()> {
        crate::setup::refused(&self.machine, arguments, "", code, words)
    }

    pub(crate) fn join(&self, admin: &Self, flags: &str) -> Result<String> {
        weft(
            &self.machine,
            &format!("join - {flags}"),
            &admin.weft("token")?,
            0,
        )
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        self.machine
            .run(&format!("install -D -m 600 /dev/stdin {path}"), text)?
            .success(path)
            .map(drop)
    }

    pub(crate) fn attach(&self, name: &str) -> Result<Container> {
        let mut container = self.fabric.container(name)?;
        let mut share = Command::new("nsenter");
        share.args([
            "--target",
            &self.machine.pid().to_string(),
            "--mount",
            "--pid",
        ]);
        share.args(["sh", "-c", "ip netns attach $0 $$", name]);
        container
            .netns()
            .execute(&mut share, "", SOON)?
            .success("naming the namespace")?;
        container.set_address(first_address(
            &self.weft(&format!("attach --name {name} {name}"))?,
        )?);
        Ok(container)
    }

    /// Whether a file of Weft has this secret, as text or as bytes.
    pub(crate) fn stores(&self, secret: &str) -> Result<bool> {
        let disk = self.shell(
            "grep -r '' /etc/weft /var/log; cat /var/lib/weft/* | od -v -An -tx1 | tr -d ' \n'",
        )?;
        Ok(disk.contains(&secret.trim_start_matches("weft-secret-")[..32]))
    }

    fn stop(&self) -> Result<()> {
        stop_router(&self.machine)
    }

    /// Starts the router as a service manager does.
    fn launch(&self, flags: &str) -> Result<()> {
        self.shell(&format!(
            "setsid ./weft launch {flags} &>> /var/log/weft.log &"
        ))?;
        self.host().wait_answers()
    }

    fn power_off(&self) -> Result<()> {
        self.machine.power_off()
    }

    fn lose_disk(&self) -> Result<()> {
        self.machine.lose_disk()
    }

    /// Waits until a peer refuses this router with this `error_code`.
    pub(crate) fn wait_refused(&self, code: &str) -> Result<()> {
        let is_refused = |status: &serde_json::Value| {
            status["connections"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|dial| dial["error_code"] == code)
        };
        self.host().wait_status(code, SOON, is_refused).map(drop)
    }

    pub(crate) fn wait_peers(&self, nicknames: &[&str]) -> Result<()> {
        self.host().wait_reaches(nicknames, SOON).map(drop)
    }

    pub(crate) fn wait_healthy(&self) -> Result<()> {
        self.host()
            .wait_status("no problem", SOON, |status| status["problems"][0].is_null())
            .map(drop)
    }
}

/// Makes `host1` and so on, without Weft.
pub(crate) fn servers<const N: usize>(fabric: &Fabric) -> Result<[Server<'_>; N]> {
    let all = fabric
        .hosts(N)?
        .into_iter()
        .map(|host| Server::new(fabric, host));
    all.collect::<Result<Vec<_>>>()?
        .try_into()
        .ok()
        .context("too few hosts")
}

/// Makes a cluster whose only admin is `host1`. Every host gets the `flags`.
pub(crate) fn cluster<'a, const N: usize>(
    fabric: &'a Fabric,
    flags: &str,
) -> Result<[Server<'a>; N]> {
    let all = servers(fabric)?;
    all[0].weft(&format!("init {flags}"))?;
    for member in &all[1..] {
        member.join(&all[0], flags)?;
    }
    Ok(all)
}

/// Whether a datagram gets through. Unlike a ping, it needs no path back.
pub(crate) fn arrives(from: &Container, to: &Container) -> Result<bool> {
    let socket = to.netns().run(|| bind_udp(to.address(), 0))?;
    socket.set_read_timeout(Some(SECOND / 2))?;
    udp_send(from.netns(), socket.local_addr()?, b"hello")?;
    Ok(socket.recv(&mut [0; 8]).is_ok())
}

pub(crate) fn wait_arrives(from: &Container, to: &Container) -> Result<()> {
    deadline::until_true(
        &format!("{} reaches {}", from.name(), to.name()),
        SOON,
        || arrives(from, to),
    )
    .map(drop)
}

/// Checks that every ping between two containers is answered while `change` runs.
pub(crate) fn without_loss(
    from: &Container,
    to: &Container,
    change: impl FnOnce() -> Result<()>,
) -> Result<()> {
    wait_reaches(from.netns(), to.address(), SOON)?;
    let start = deadline::now();
    let pinger = Pinger::start(from.netns(), to.address(), SECOND / 100)?;
    change()?;
    let end = deadline::now();
    // Earlier pings may still be in flight on a busy machine.
    wait_reaches(from.netns(), to.address(), SOON)?;
    let log = pinger.finish()?.between(start, end);
    ensure!(
        log.sent() > 0 && log.lost() == 0,
        "{} of {} pings lost",
        log.lost(),
        log.sent()
    );
    Ok(())
}

/// What a cluster must not lose: two containers, a policy that isolates `web`, and a VIP for
/// `shop`.
pub(crate) struct Workload {
    pub(crate) web: Container,
    pub(crate) shop: Container,
    visitor: Host,
    _echo: Echo,
}

impl Workload {
    const VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 50);

    pub(crate) fn new(admin: &Server<'_>, [one, other]: [&Server<'_>; 2]) -> Result<Self> {
        let web = one.attach("web")?;
        let shop = other.attach("shop")?;
        wait_arrives(&shop, &web)?;
        admin.write("/root/policy.yaml", WEB)?;
        admin.weft("policy apply /root/policy.yaml")?;
        admin.weft(&format!(
            "publish {}:{ECHO_PORT}/udp shop:{ECHO_PORT}",
            Self::VIP
        ))?;
        let echo = Echo::start(shop.netns())?;
        let workload = Self {
            web,
            shop,
            visitor: admin.fabric.host("visitor")?,
            _echo: echo,
        };
        workload.check()?;
        Ok(workload)
    }

    pub(crate) fn check(&self) -> Result<()> {
        wait_reaches(self.web.netns(), self.shop.address(), SOON)?;
        ensure!(!arrives(&self.shop, &self.web)?, "the policy has lapsed");
        let answers = || udp_round_trip(self.visitor.netns(), Self::VIP, b"hello");
        deadline::until_true("the VIP answers", SOON, answers).map(drop)
    }
}

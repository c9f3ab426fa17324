//! All containers of a host share its DNS server. None can deny it to the others, or use it to
//! bypass a policy.
//!
//! ```text
//!   evil ─┬─ host ── resolver at 127.0.0.1
//!   user ─┘
//! ```

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use weft_tests::attack::{Amount, Storm};
use weft_tests::dns::{self, Code, NAME_SERVER, Resolver, ask, ask_by_tcp, query};
use weft_tests::kernel::port_drops;
use weft_tests::{Container, Fabric, Host, deadline, frames, host, scenario};

use crate::alone::names::apply;

const SOON: Duration = Duration::from_secs(20);

struct Stage {
    hosts: Vec<Host>,
    resolver: Resolver,
    /// On the last host, without a spoof check.
    evil: Container,
    /// On the first host, as the resolver.
    user: Container,
}

impl Stage {
    fn new(fabric: &Fabric, hosts: usize) -> Result<Self> {
        let mut hosts = fabric.hosts(hosts)?;
        dns::use_local_resolver(fabric, &mut hosts[0])?;
        let resolver =
            Resolver::start(&hosts[0], Ipv4Addr::LOCALHOST, Ipv4Addr::new(192, 0, 2, 80))?;
        host::mesh(&mut hosts, &[])?;
        let (mut evil, mut user) = (fabric.container("evil")?, fabric.container("user")?);
        hosts[hosts.len() - 1].attach_with(&mut evil, &["--name", "evil", "--no-spoof-check"])?;
        hosts[0].attach_with(&mut user, &["--name", "user"])?;
        let stage = Self {
            hosts,
            resolver,
            evil,
            user,
        };
        deadline::until("the DNS server answers", SOON, || {
            stage.user_is_served().map(Some)
        })?;
        Ok(stage)
    }

    /// Floods the first host with DNS queries from `evil`, using the source addresses that `source`
    /// returns.
    fn send(&self, name: &str, frames: u64, source: impl Fn(u64) -> Ipv4Addr) -> Result<()> {
        let to = frames::mac_of(self.hosts[0].netns(), "weft")?;
        let (from, query) = (frames::mac_of(self.evil.netns(), "eth0")?, query(name));
        let frame = |number| {
            frames::datagram(
                to,
                from,
                SocketAddrV4::new(source(number), 9),
                NAME_SERVER,
                &query,
            )
        };
        Storm::send(
            self.evil.netns(),
            "eth0",
            Amount {
                frames,
                per_second: 1_000_000,
            },
            frame,
        )
        .map(drop)
    }

    fn user_is_served(&self) -> Result<()> {
        let codes = [
            ask(self.user.netns(), "shop.example")?,
            ask_by_tcp(self.user.netns(), "user")?,
        ];
        ensure!(
            codes == [Code::FOUND; 2],
            "another container gets {codes:?}"
        );
        Ok(())
    }

    fn wait_for_limit_warning(&self) -> Result<()> {
        let words = [
            "evil were dropped: too many pending DNS queries",
            "--dns-pending-limit",
        ];
        self.hosts[0].wait_status(
            "status names the container and the setting",
            SOON,
            |status| words.iter().all(|words| status.to_string().contains(words)),
        )?;
        Ok(())
    }

    fn has_dropped(&self, reason: &str) -> Result<bool> {
        Ok(port_drops(self.hosts[0].netns())?
            .get(reason)
            .is_some_and(|count| *count > 0))
    }
}

/// One of 20 addresses that no container has.
fn invented(number: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 33, 0, 1 + (number % 20).to_le_bytes()[0])
}

#[test]
fn queries_that_no_resolver_answers_cost_only_their_sender() -> Result<()> {
    scenario(|fabric| {
        let stage = Stage::new(fabric, 1)?;
        stage.send("silent.example", 500, |_| stage.evil.address())?;
        stage.user_is_served()?;
        ensure!(
            stage.resolver.heard("silent") > 100,
            "the places were not taken"
        );
        stage.wait_for_limit_warning()?;
        stage.send("silent.example", 500, invented)?;
        stage.user_is_served()
    })
}

#[test]
fn silent_connections_cost_only_their_sender() -> Result<()> {
    scenario(|fabric| {
        let stage = Stage::new(fabric, 1)?;
        let _held = (0..100)
            .map(|_| dns::connect(stage.evil.netns()))
            .collect::<Result<Vec<_>>>()?;
        stage.user_is_served()?;
        stage.wait_for_limit_warning()
    })
}

#[test]
fn a_gso_frame_gets_at_most_one_answer() -> Result<()> {
    scenario(|fabric| {
        let stage = Stage::new(fabric, 1)?;
        let socket = stage
            .evil
            .netns()
            .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
        let one = query("user");
        setsockopt(&socket, sockopt::UdpGsoSegment, &i32::try_from(one.len())?)?;
        socket.send_to(&one.repeat(50), NAME_SERVER)?;
        stage.user_is_served()?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        let answers = std::iter::from_fn(|| socket.recv(&mut [0; 512]).ok()).count();
        ensure!(
            answers <= 1,
            "{answers} answers to a frame that the rate limit has counted once"
        );
        Ok(())
    })
}

#[test]
fn a_flood_of_queries_is_dropped_at_the_port_of_its_sender() -> Result<()> {
    scenario(|fabric| {
        let stage = Stage::new(fabric, 1)?;
        deadline::until_true("queries are dropped", SOON, || {
            stage.send("user", 10_000, |_| stage.evil.address())?;
            stage.has_dropped("dns-limit")
        })?;
        stage.user_is_served()
    })
}

#[test]
fn queries_from_containers_of_other_hosts_are_ignored() -> Result<()> {
    scenario(|fabric| {
        let stage = Stage::new(fabric, 2)?;
        stage.hosts[0].expect(&["expose"])?;
        deadline::until_true("the query arrives and is dropped", SOON, || {
            stage.send("distant.example", 1, |_| stage.evil.address())?;
            stage.has_dropped("remote-dns-query")
        })?;
        stage.user_is_served()?;
        ensure!(
            stage.resolver.heard("distant") == 0,
            "the resolver was asked"
        );
        Ok(())
    })
}

#[test]
fn queries_are_forwarded_only_where_policies_allow_the_resolver() -> Result<()> {
    scenario(|fabric| {
        let mut stage = Stage::new(fabric, 1)?;
        let evil = stage.evil.netns().clone();
        let allow = |rule: &str| {
            apply(
                fabric,
                &stage.hosts[0],
                "evil",
                &format!("policyTypes: [Egress], egress: [{rule}]"),
            )
        };
        for rule in [
            "{ports: [{port: 53, protocol: UDP}]}",
            "{to: [{ipBlock: {cidr: 127.0.0.1/32}}]}",
        ] {
            allow(rule)?;
            ensure!(ask(&evil, "allowed.example")? == Code::FOUND, "{rule}");
        }
        for rule in [
            "{ports: [{port: 443}]}",
            "{to: [{ipBlock: {cidr: 192.0.2.0/24}}]}",
            "",
        ] {
            allow(rule)?;
            ensure!(
                [ask(&evil, "thief.example")?, ask_by_tcp(&evil, "thief")?] == [Code::REFUSED; 2],
                "{rule}"
            );
            ensure!(
                ask(&evil, "user")? == Code::FOUND,
                "names of containers stay"
            );
        }
        stage.send("thief.example", 1, invented)?;
        stage.user_is_served()?;

        // It also sends queries continuously while the router starts.
        stage.hosts[0].terminate()?;
        let socket = evil.run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
        socket.set_nonblocking(true)?;
        let asking = std::thread::spawn(move || {
            deadline::until_true("the new router answers", SOON, || {
                socket.send_to(&query("thief.example"), NAME_SERVER)?;
                Ok(socket.recv(&mut [0; 4]).is_ok())
            })
        });
        stage.hosts[0].launch(&[])?;
        asking.join().expect("it does not panic")?;
        ensure!(
            ask(&evil, "thief.example")? == Code::REFUSED,
            "after a restart"
        );
        ensure!(stage.resolver.heard("thief") == 0, "the resolver was asked");
        Ok(())
    })
}

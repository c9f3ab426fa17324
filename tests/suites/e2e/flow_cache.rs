//! The flow cache under real routers. `fastpath/cache/tests` has its rules in detail.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::counters::Counters;
use weft_tests::host::{cluster, mesh, wait_all_on};
use weft_tests::policies::file::{WEB, apply};
use weft_tests::traffic::{pattern, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

const LIMIT: Duration = Duration::from_secs(30);
const HITS: &str = r#"weft_flow_cache_packets_total{result="hit"}"#;
const BYTES: &str = "weft_datapath_bytes_total";
const EXCHANGES: u32 = 200;
const PIECE: u32 = 1000;

/// Sends pieces there and back.
fn chat(client: &TcpStream, server: &TcpStream) -> Result<()> {
    let piece = pattern(PIECE as usize);
    for _ in 0..EXCHANGES {
        for (mut from, mut to) in [(client, server), (server, client)] {
            let mut arrived = vec![0; piece.len()];
            from.write_all(&piece)?;
            to.read_exact(&mut arrived)?;
            ensure!(arrived == piece);
        }
    }
    Ok(())
}

/// Waits until most packets of both directions hit on every host, and are counted.
fn wait_for_hits(hosts: &[Host], client: &TcpStream, server: &TcpStream) -> Result<()> {
    for host in hosts {
        deadline::until_true(&format!("it hits on {}", host.name()), LIMIT, || {
            let before = Counters::of(host)?;
            chat(client, server)?;
            let after = Counters::of(host)?;
            let added = |name| after.sum(name) - before.sum(name);
            Ok(added(HITS) > 1.8 * f64::from(EXCHANGES)
                && added(BYTES) > f64::from(2 * EXCHANGES * PIECE)
                && after.sum("weft_flow_cache_entries") >= 2.0)
        })?;
    }
    Ok(())
}

/// Returns two containers and the ends of their connection, which a policy has stopped and resumed.
fn obeys_policies(fabric: &Fabric, hosts: &[Host]) -> Result<([Container; 2], [TcpStream; 2])> {
    let mut web = fabric.container("web")?;
    let mut front = fabric.container("front")?;
    hosts[0].attach_with(&mut web, &["--name", "web"])?;
    hosts[1].attach_with(&mut front, &["--name", "front"])?;
    wait_reaches(front.netns(), web.address(), LIMIT)?;
    apply(fabric, &hosts[0], WEB)?;
    let listener = web.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
    let connect = || Ok(TcpStream::connect((web.address(), 80))?);
    let mut client = front.netns().run(connect)?;
    let mut server = listener.accept()?.0;
    for end in [&client, &server] {
        end.set_nodelay(true)?;
        end.set_read_timeout(Some(LIMIT))?;
    }
    wait_for_hits(hosts, &client, &server)?;

    // The connection stays busy, so that its entries are there when the policy comes.
    let denied = WEB.replace("port: 80", "port: 81");
    std::thread::scope(|scope| {
        let applying = scope.spawn(|| apply(fabric, &hosts[0], &denied));
        while !applying.is_finished() {
            client.write_all(b".")?;
            deadline::pause(Duration::from_millis(2));
        }
        applying.join().expect("it does not panic").map(drop)
    })?;
    client.write_all(b"!")?;
    let mut arrived = Vec::new();
    server.set_read_timeout(Some(Duration::from_secs(1)))?;
    ensure!(server.read_to_end(&mut arrived).is_err());
    ensure!(!arrived.contains(&b'!'), "it has passed the policy");

    apply(fabric, &hosts[0], WEB)?;
    server.set_read_timeout(Some(LIMIT))?;
    let mut byte = [0];
    while byte != *b"!" {
        server.read_exact(&mut byte)?;
    }
    wait_for_hits(hosts, &client, &server)?;
    Ok(([front, web], [client, server]))
}

#[test]
fn a_cached_connection_obeys_policies_and_outlives_its_routers_on_fastpath() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &[])?;
        wait_all_on(&hosts, "fastpath")?;
        let (_containers, [client, server]) = obeys_policies(fabric, &hosts)?;
        Host::kill_all(&mut hosts)?;
        chat(&client, &server)
    })
}

#[test]
fn a_cached_connection_obeys_policies_on_sleeve() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        cluster(&mut hosts, &[])?;
        wait_all_on(&hosts, "sleeve")?;
        obeys_policies(fabric, &hosts).map(drop)
    })
}

#[test]
fn the_status_says_why_there_is_no_cache_which_is_no_problem() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        hosts[1].set_environment("WEFT_FLOW_CACHE", "false");
        hosts[2].set_under(&["setpriv", "--bounding-set=-bpf", "--inh-caps=-bpf"]);
        mesh(&mut hosts, &[])?;
        let expected = ["on", "off: the setting flow-cache", "off: it needs CAP_BPF"];
        for (host, expected) in hosts.iter().zip(expected) {
            let status = host.status()?;
            ensure!(!status["problems"].to_string().contains("cache"));
            ensure!(status["flow_cache"]["enabled"] == (expected == "on"));
            let text = host.weft(&["status"])?.stdout;
            let row = text
                .lines()
                .find_map(|line| line.trim().strip_prefix("Cache"));
            ensure!(
                row.is_some_and(|row| row.trim().starts_with(expected)),
                "{text}"
            );
        }
        Ok(())
    })
}

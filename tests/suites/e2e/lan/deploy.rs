//! A Compose service behind a VIP is replaced host by host, as `docs/docker.md` describes, while a
//! client sends requests.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::docker::IMAGE;
use weft_tests::traffic::Background;
use weft_tests::{Docker, deadline, scenario};

use super::{SOON, Site, VIP};

const REQUESTS: usize = 1000;
const INTERVAL: Duration = Duration::from_millis(10);
const START: Duration = Duration::from_secs(90);

/// Returns a web tier that takes `startup` seconds to listen, and serves for three more after
/// SIGTERM.
fn compose_file(version: &str, startup: u32) -> String {
    format!(
        r#"
services:
  web:
    image: {IMAGE}
    command: ["/bin/sh", "-c", "trap 'sleep 3; exit' TERM; sleep {startup};
      echo {version} > /tmp/index.html; httpd -f -h /tmp & wait"]
    healthcheck: {{test: "wget -q -O /dev/null http://127.0.0.1", interval: 1s, start_period: 30s}}
    stop_grace_period: 30s
networks:
  default:
    driver: weft
    ipam: {{driver: weft, config: [{{subnet: 10.32.0.0/12}}]}}
"#
    )
}

/// Returns the version that serves one request.
fn fetch() -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(VIP, 80), SOON)?;
    stream.set_read_timeout(Some(SOON))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let version = response
        .lines()
        .last()
        .filter(|_| response.contains(" 200 "));
    version
        .map(str::to_owned)
        .ok_or_else(|| io::Error::other(response.clone()))
}

#[test]
fn lasting_requests_all_succeed_while_a_web_tier_is_replaced() -> Result<()> {
    let startup = if std::env::var_os("WEFT_IN_FULL").is_some() {
        10
    } else {
        2
    };
    scenario(|fabric| {
        let site = Site::new(fabric, 2, None, &[])?;
        let dockers = site
            .hosts
            .iter()
            .map(|host| Docker::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        let file = fabric.home().join("compose.yaml");
        let deploy = |docker: &Docker, version: &str| -> Result<()> {
            std::fs::write(&file, compose_file(version, startup))?;
            docker.compose(&file, &["up", "--detach", "web"])?;
            // The first version of Compose has no `--wait`.
            let is_healthy = || {
                Ok(!docker
                    .expect(&["ps", "--quiet", "--filter", "health=healthy"])?
                    .is_empty())
            };
            deadline::until_true("the replica is healthy", START, is_healthy).map(drop)
        };
        for docker in &dockers {
            docker.wait()?;
            deploy(docker, "old")?;
        }
        site.hosts[0].expect(&["publish", "10.99.1.50:80", "web.shop:80"])?;
        let owner = site.first_owner()?;
        let outside = site.outside.netns();
        deadline::until_true("the VIP answers", START, || {
            outside.run(|| Ok(fetch().is_ok()))
        })?;

        let sent = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&sent);
        let client = Background::start(|stop| {
            outside.spawn(move || {
                let mut results = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    results.push(fetch().map_err(|error| error.to_string()));
                    counter.fetch_add(1, Ordering::Relaxed);
                    deadline::pause(INTERVAL);
                }
                Ok(results)
            })
        });
        dockers
            .iter()
            .try_for_each(|docker| deploy(docker, "new"))?;
        deadline::until_true("enough requests are sent", START, || {
            Ok(sent.load(Ordering::Relaxed) >= REQUESTS)
        })?;
        let results = client.finish()?;
        let failed: Vec<_> = results.iter().filter(|result| result.is_err()).collect();
        println!("{} of {} requests have failed", failed.len(), results.len());
        ensure!(failed.is_empty(), "{failed:?}");
        let versions: BTreeSet<&str> = results.iter().flatten().map(String::as_str).collect();
        ensure!(versions == ["new", "old"].into(), "{versions:?}");
        ensure!(
            site.owner(SOON)? == owner,
            "the VIP has moved, which breaks established connections"
        );
        Ok(())
    })
}

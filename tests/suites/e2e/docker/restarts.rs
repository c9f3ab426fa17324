//! What a container keeps across a restart, and what a stranger does not get.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::dns::ask_docker;
use weft_tests::docker::IMAGE;
use weft_tests::host::mesh;
use weft_tests::policies::file::apply;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::{Docker, Fabric, Host, Netns, deadline, scenario};

use super::{CREATE, SERVICES, SOON, enter, words};

const RUN: &str = "run -d --stop-timeout 0 --network mynet --dns 169.254.32.53";
const LAUNCH: [&str; 2] = ["--ipv6-prefix", "fd00:32::/96"];
const SERVER: &str = "/bin/httpd -f -h /etc";
/// Shorter than it takes Linux to give up a cached MAC address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Only `one` may reach `vault`. With any policy, a starting container cannot announce its MAC
/// address itself.
const POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: vault}
spec: {podSelector: {matchLabels: {name: vault}},
  ingress: [{from: [{podSelector: {matchLabels: {name: one}}}]}]}
";

const NGINX: &str = "daemon off; master_process off; user root root; pid /tmp/pid; events {}
http {
  access_log off;
  upstream backends { server one; server two; }
  server { location / { proxy_pass http://backends; proxy_next_upstream off;
    proxy_connect_timeout 4s; } }
}";

/// Returns the host name of the web server at this address, or of its upstream.
fn page(from: &Netns, address: impl Into<IpAddr>) -> Result<String> {
    let server = (address.into(), 80).into();
    let mut stream = from.run(|| Ok(TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)?))?;
    stream.set_read_timeout(Some(SOON))?;
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.contains(" 200 OK"), "{response}");
    Ok(response.lines().last().unwrap_or_default().to_owned())
}

/// Waits until a web server listens, and `client` resolves its name. Sends nothing that would
/// refresh an ARP cache.
fn wait_serves(docker: &Docker, name: &str, client: &Netns) -> Result<Ipv4Addr> {
    let (netns, address) = enter(docker, name)?;
    deadline::until_true(&format!("{name} serves"), SERVICES, || {
        page(&netns, Ipv4Addr::LOCALHOST)?;
        Ok(ask_docker(client, &format!("{name}.weft.internal"))? == [address])
    })?;
    Ok(address)
}

#[test]
fn a_restarted_container_keeps_its_address_and_a_stranger_gets_nothing_of_it() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let mut dockers = hosts
            .iter()
            .map(|host| Docker::start(fabric, host))
            .collect::<Result<Vec<_>>>()?;
        mesh(&mut hosts, &LAUNCH)?;
        for docker in &dockers {
            docker.wait()?;
            docker.expect(&[&CREATE[..], &["--subnet", "10.32.0.0/12"]].concat())?;
        }
        words(
            &dockers[1],
            &format!("{RUN} --name vault --network-alias store {IMAGE} {SERVER}"),
        )?;
        apply(fabric, &hosts[0], POLICY)?;
        for name in ["one", "two"] {
            words(
                &dockers[0],
                &format!("{RUN} --name {name} -h {name} --network-alias store {IMAGE} {SERVER}"),
            )?;
        }
        let (vault, _) = enter(&dockers[1], "vault")?;
        nginx_serves_after_its_upstreams_have_restarted(fabric, &dockers, &vault)?;

        ensure!(ask_docker(&vault, "store.weft.internal")?.len() == 3);

        // The address outlasts the router and the plugin, and a new container passes it by.
        let (_, before) = enter(&dockers[0], "two")?;
        words(&dockers[0], "stop two")?;
        hosts[0].terminate()?;
        let peer = hosts[1].address().to_string();
        hosts[0].launch(&[&LAUNCH[..], &[&peer]].concat())?;
        dockers[0].restart_plugin()?;
        an_image_chooses_no_namespace(&hosts[0], &dockers[0], &vault)?;
        words(&dockers[0], "start two")?;
        ensure!(
            enter(&dockers[0], "two")?.1 == before,
            "two has lost {before}"
        );

        a_stranger_continues_no_flow(&dockers)
    })
}

fn nginx_serves_after_its_upstreams_have_restarted(
    fabric: &Fabric,
    dockers: &[Docker],
    client: &Netns,
) -> Result<()> {
    let one = wait_serves(&dockers[0], "one", client)?;
    wait_serves(&dockers[0], "two", client)?;
    let config = fabric.home().join("nginx.conf");
    std::fs::write(&config, NGINX)?;
    let shared = ["/usr", "/lib", "/lib64", "/etc/passwd", "/etc/group"].into_iter();
    let shared = shared.filter(|path| std::path::Path::new(path).exists());
    let mounts = Vec::from_iter(shared.map(|path| format!("-v {path}:{path}:ro"))).join(" ");
    let options = format!(
        "--name nginx {mounts} -v {}:/nginx.conf --tmpfs /var/lib/nginx",
        config.display()
    );
    words(
        &dockers[1],
        &format!("{RUN} {options} {IMAGE} nginx -e stderr -c /nginx.conf"),
    )?;
    let nginx = wait_serves(&dockers[1], "nginx", client)?;
    let one_by_ipv6 = Ipv6Addr::from_bits(0xfd00_0032 << 96 | u128::from(one.to_bits()));
    let serves_all = || {
        let pages = (0..12)
            .map(|_| page(client, nginx))
            .collect::<Result<Vec<_>>>()?;
        ensure!(
            pages.contains(&"one".to_owned()) && pages.contains(&"two".to_owned()),
            "{pages:?}"
        );
        page(client, one_by_ipv6).map(drop)
    };
    serves_all()?;
    words(&dockers[0], "restart two one")?;
    wait_serves(&dockers[0], "two", client)?;
    wait_serves(&dockers[0], "one", client)?;
    serves_all()
}

fn an_image_chooses_no_namespace(host: &Host, docker: &Docker, client: &Netns) -> Result<()> {
    let labels = "LABEL com.docker.compose.project=shop com.docker.compose.config-hash=1";
    docker.expect(&["commit", "--change", labels, "two", "built"])?;
    words(docker, &format!("{RUN} --name job built"))?;
    let address = wait_serves(docker, "job", client)?;
    ensure!(
        ask_docker(client, "job.shop.weft.internal")?.is_empty(),
        "{address} is in shop"
    );
    let remedy = wait_problem(host, Code::DockerOptionIgnored)?.remedy.text;
    let option = remedy.split('`').nth(1).unwrap_or_default();
    words(docker, "rm --force job")?;
    words(docker, &format!("{RUN} --name job {option} built"))?;
    deadline::until_true("job is in shop", SERVICES, || {
        Ok(ask_docker(client, "job.shop.weft.internal")?.len() == 1)
    })?;
    wait_ended(host, Code::DockerOptionIgnored)
}

/// A stranger asks for the address of `one`, and sends from the port of a flow that the other host
/// has allowed.
fn a_stranger_continues_no_flow(dockers: &[Docker]) -> Result<()> {
    let bind = |netns: &Netns| netns.run(|| Ok(UdpSocket::bind("0.0.0.0:7")?));
    let (vault, vault_address) = enter(&dockers[1], "vault")?;
    let server = bind(&vault)?;
    server.set_read_timeout(Some(Duration::from_millis(200)))?;
    let arrives = |client: &UdpSocket, mark: u8| -> Result<bool> {
        client.send_to(&[mark], (vault_address, 7))?;
        let mut received = [0];
        let Ok((_, sender)) = server.recv_from(&mut received) else {
            return Ok(false);
        };
        server.send_to(&received, sender)?;
        Ok(received == [mark])
    };
    let (one, address) = enter(&dockers[0], "one")?;
    let client = bind(&one)?;
    deadline::until_true("one reaches the vault", SOON, || arrives(&client, 1))?;
    words(&dockers[0], "stop one")?;
    words(
        &dockers[0],
        &format!("{RUN} --name stranger --ip {address} {IMAGE} {SERVER}"),
    )?;
    wait_serves(&dockers[0], "stranger", &vault)?;
    deadline::until("the stranger is connected", SOON, || {
        page(&vault, address).map(Some)
    })?;
    let client = bind(&enter(&dockers[0], "stranger")?.0)?;
    deadline::throughout("the stranger is denied", Duration::from_secs(1), || {
        Ok(!arrives(&client, 2)?)
    })
}

//! Containers resolve each other's names from every host, with standard tools.
//!
//! These scenarios run alone, because they expect names to spread within a second.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::dns::{Resolver, use_local_resolver};
use weft_tests::policies::file::WEB;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, host, scenario_alone};

const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(30);

/// Runs a command as a user would: `ip netns exec` also mounts the namespace's own `resolv.conf`.
fn execute(container: &Container, words: &str) -> Result<String> {
    let mut ip = Command::new("ip");
    ip.args(["netns", "exec", container.netns().name()])
        .args(words.split_whitespace());
    Ok(container.netns().execute(&mut ip, "", 10 * SECOND)?.stdout)
}

/// The IPv4 addresses that a container finds for a name.
fn addresses(container: &Container, name: &str) -> Result<BTreeSet<Ipv4Addr>> {
    let found = execute(container, &format!("getent ahostsv4 {name}"))?;
    Ok(found
        .lines()
        .filter_map(|line| line.split_whitespace().next()?.parse().ok())
        .collect())
}

/// Waits until a container finds exactly these addresses.
fn wait_finds(from: &Container, name: &str, wanted: &[Ipv4Addr], limit: Duration) -> Result<()> {
    let wanted: BTreeSet<Ipv4Addr> = wanted.iter().copied().collect();
    let found = || Ok(addresses(from, name)? == wanted);
    let found = deadline::until_true(
        &format!("{} finds {name} at {wanted:?}", from.name()),
        limit,
        found,
    );
    found
        .map(drop)
        .with_context(|| format!("it finds {:?}", addresses(from, name)))
}

#[test]
fn containers_find_each_other_by_name_from_every_host_until_they_are_detached() -> Result<()> {
    scenario_alone(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &["--ipv6-prefix", "fd00:32::/96"])?;
        let mut containers = ["c1", "c2", "c3"]
            .map(|name| fabric.container(name))
            .into_iter()
            .collect::<Result<Vec<_>>>()?;
        hosts[0].attach_with(&mut containers[0], &["--name", "Web"])?;
        hosts[1].attach_with(&mut containers[1], &["--name", "web", "--name", "db"])?;
        hosts[2].attach(&mut containers[2])?;
        let [web, db, third] = [0, 1, 2].map(|number| containers[number].address());
        let own_name = containers[2].netns().name().to_owned();
        for from in &containers {
            wait_finds(from, "web", &[web, db], SECOND)?;
            wait_finds(from, "DB.weft.internal", &[db], SECOND)?;
            wait_finds(from, &own_name, &[third], SECOND)?;
            let back = execute(from, &format!("getent hosts {db}"))?;
            ensure!(back.contains("db.weft.internal"), "{db} is {back:?}");
            let six = execute(from, "getent ahostsv6 db.weft.internal")?;
            ensure!(six.contains("fd00:32::"), "{six:?}");
        }
        let said = hosts[2].expect(&["ping", "db"])?;
        ensure!(
            said.contains(&format!("{db} on host2: 3 replies")),
            "{said}"
        );
        let shown = hosts[1].expect(&["status", "attachments"])?;
        ensure!(shown.contains("db web"), "{shown}");

        hosts[1].expect(&["detach", containers[1].netns().name()])?;
        wait_finds(&containers[2], "web", &[web], SECOND)?;
        wait_finds(&containers[0], "db", &[], SECOND)?;
        // A host that is gone for good takes its names with it.
        hosts[0].kill()?;
        wait_finds(&containers[2], "web", &[web], SECOND)?;
        hosts[2].expect(&["peer", "remove", "--force", "host1"])?;
        wait_finds(&containers[2], "web", &[], SECOND)
    })
}

#[test]
fn names_outlive_a_router_that_is_killed_and_started_again() -> Result<()> {
    scenario_alone(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let (mut one, mut two) = (fabric.container("c1")?, fabric.container("c2")?);
        hosts[0].attach_with(&mut one, &["--name", "one"])?;
        hosts[1].attach_with(&mut two, &["--name", "two"])?;
        wait_finds(&two, "one", &[one.address()], SECOND)?;
        deadline::pause(SECOND); // The names are persisted asynchronously.
        let other = hosts[1].address().to_string();
        hosts[0].kill()?;
        hosts[0].launch(&[&other])?;
        hosts[0].wait_ready()?;
        wait_finds(&one, "one", &[one.address()], 2 * SECOND)?;
        wait_finds(&one, "two", &[two.address()], 5 * SECOND)?;
        wait_finds(&two, "one", &[one.address()], SECOND)
    })
}

#[test]
fn a_name_belongs_to_its_namespace_in_answers_and_in_policies() -> Result<()> {
    scenario_alone(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let attach = |host: usize, name: &str, namespace: &str| -> Result<Container> {
            let mut container = fabric.container(name)?;
            hosts[host].attach_with(&mut container, &["--name", name, "--namespace", namespace])?;
            Ok(container)
        };
        let (db, web) = (attach(0, "db", "shop")?, attach(1, "web", "shop")?);
        let second_db = attach(1, "db", "shop")?;
        let (other_db, other_web) = (attach(0, "db", "blog")?, attach(1, "web", "blog")?);
        wait_finds(&other_web, "db", &[other_db.address()], SOON)?;
        wait_finds(&web, "db", &[db.address(), second_db.address()], SOON)?;
        wait_finds(&db, "web.blog.weft.internal", &[other_web.address()], SOON)?;
        wait_finds(&db, "web", &[web.address()], SOON)?;
        // With the final dot, the resolver tries no search domain.
        wait_finds(&db, "web.blog.", &[other_web.address()], SOON)?;

        let said = apply(fabric, &hosts[0], "db", "ingress: []")?;
        ensure!(
            said.contains("does not apply in the namespaces blog, shop"),
            "{said}"
        );
        let file = fabric.home().join("shop.yaml");
        std::fs::write(
            &file,
            WEB.replace("name: web", "name: db")
                .replace("name: front", "name: web")
                .replace("[{port: 80}]", "[]"),
        )?;
        hosts[0].expect(&[
            "policy",
            "apply",
            "--namespace",
            "shop",
            &file.display().to_string(),
        ])?;
        wait_reaches(web.netns(), db.address(), SOON)?;
        wait_reaches(other_web.netns(), other_db.address(), SOON)?;
        ensure!(
            !reaches(other_web.netns(), db.address())?,
            "the web of blog passes as that of shop"
        );

        // Two containers are called db.shop.
        let test = |from: &str| {
            Ok::<_, anyhow::Error>(
                hosts[0]
                    .weft(&["policy", "test", from, "db.shop", "80"])?
                    .code,
            )
        };
        ensure!([test("web.shop")?, test("web.blog")?, test("db.shop")?] == [0, 1, 1]);
        let denied = hosts[0].weft(&["ping", "-c", "1", "db.shop"])?;
        ensure!(
            denied.code == 1 && denied.stderr.contains("denied by shop/"),
            "{denied:?}"
        );
        let without_namespace = hosts[0].weft(&["ping", "web"])?;
        ensure!(
            without_namespace
                .stderr
                .contains("did you mean web.blog or web.shop?"),
            "{without_namespace:?}"
        );
        Ok(())
    })
}

/// Applies one policy, about the containers with this name.
pub(crate) fn apply(fabric: &Fabric, host: &Host, name: &str, rules: &str) -> Result<String> {
    let file = fabric.home().join("policy.yaml");
    let head = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: one}";
    std::fs::write(
        &file,
        format!("{head}\nspec: {{podSelector: {{matchLabels: {{name: {name}}}}}, {rules}}}"),
    )?;
    host.expect(&["policy", "apply", &file.display().to_string()])
}

#[test]
fn containers_of_a_dead_host_are_omitted_from_answers_that_have_live_ones() -> Result<()> {
    let check = |fabric: &Fabric, arguments: &[&str]| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, arguments)?;
        let (mut living, mut dead) = (fabric.container("c1")?, fabric.container("c2")?);
        hosts[0].attach_with(&mut living, &["--name", "web"])?;
        hosts[1].attach_with(&mut dead, &["--name", "web", "--name", "db"])?;
        let both = [living.address(), dead.address()];
        wait_finds(&living, "web", &both, SOON)?;
        fabric.silence(&hosts[1])?;
        wait_finds(&living, "web", &[living.address()], SOON)?;
        wait_finds(&living, "db", &[dead.address()], SOON)?;
        fabric.heal()?;
        wait_finds(&living, "web", &both, SOON)
    };
    scenario_alone(|fabric| check(fabric, &[]))?;
    scenario_alone(|fabric| check(fabric, &["--no-fastpath"]))
}

#[test]
fn other_names_are_for_the_resolvers_of_the_host() -> Result<()> {
    scenario_alone(|fabric| {
        let mut host = fabric.host("host1")?;
        let settings = use_local_resolver(fabric, &mut host)?;
        let (first, second) = (Ipv4Addr::new(192, 0, 2, 80), Ipv4Addr::new(192, 0, 2, 81));
        Resolver::start(&host, Ipv4Addr::LOCALHOST, first)?;
        Resolver::start(&host, Ipv4Addr::new(127, 0, 0, 2), second)?;
        host.launch(&[])?;
        host.wait_ready()?;
        let mut container = fabric.container("c1")?;
        host.attach(&mut container)?;
        wait_finds(&container, "example.com", &[first], SECOND)?;
        std::fs::write(&settings, "nameserver 127.0.0.2\n")?;
        wait_finds(&container, "example.com", &[second], SECOND)
    })
}

#[test]
fn without_dns_a_host_has_nothing_of_it_and_its_containers_are_still_found() -> Result<()> {
    scenario_alone(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let addresses = [0, 1].map(|number: usize| hosts[number].address().to_string());
        hosts[0].launch(&["--no-dns", &addresses[1]])?;
        hosts[1].launch(&[&addresses[0]])?;
        host::settle(&mut hosts)?;
        let (mut one, mut two) = (fabric.container("c1")?, fabric.container("c2")?);
        hosts[0].attach_with(&mut one, &["--name", "one"])?;
        hosts[1].attach(&mut two)?;
        wait_finds(&two, "one", &[one.address()], SECOND)?;
        ensure!(
            !hosts[0].netns().ip("addr")?.contains("169.254.32.53"),
            "the address is on the bridge"
        );
        ensure!(
            !one.netns().ip("route")?.contains("169.254.32.53"),
            "the container has a route to it"
        );
        ensure!(
            hosts[0].status()?["dns"].is_null() && hosts[1].status()?["dns"] == "169.254.32.53"
        );
        let setting =
            |container: &Container| format!("/etc/netns/{}/resolv.conf", container.netns().name());
        ensure!(!std::fs::exists(setting(&one))? && std::fs::exists(setting(&two))?);
        hosts[1].expect(&["detach", two.netns().name()])?;
        ensure!(
            !std::fs::exists(setting(&two))?,
            "the setting is left behind"
        );
        Ok(())
    })
}

#[test]
fn a_port_in_use_is_reported_and_taken_when_it_is_free() -> Result<()> {
    scenario_alone(|fabric| {
        let mut host = fabric.host("host1")?;
        let other = host
            .netns()
            .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53))?))?;
        host.launch(&[])?;
        host.wait_ready()?;
        wait_problem(&host, Code::DnsServerFailed)?;
        drop(other);
        wait_ended(&host, Code::DnsServerFailed)?;
        let mut container = fabric.container("c1")?;
        host.attach_with(&mut container, &["--name", "web"])?;
        wait_finds(&container, "web", &[container.address()], SECOND)
    })
}

#[test]
fn a_host_with_reverse_path_filtering_still_answers() -> Result<()> {
    scenario_alone(|fabric| {
        let mut host = fabric.host("host1")?;
        let netns = host.netns().clone();
        let strict = |of: &str| {
            let file = format!("/proc/sys/net/ipv4/conf/{of}/rp_filter");
            netns.run(|| Ok(std::fs::write(file, "1")?))
        };
        strict("default")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let mut container = fabric.container("c1")?;
        host.attach_with(&mut container, &["--name", "web"])?;
        wait_finds(&container, "web", &[container.address()], SECOND)?;
        // The host has a route to the container, although it has no address in its network.
        strict("all")?;
        wait_finds(&container, "web", &[container.address()], 2 * SECOND)
    })
}

//! Policies are cluster state: they apply on every host, outlive the host they were applied on, and
//! report what they deny.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::policies::file::{WEB, apply, two_hosts};
use weft_tests::problems::{Code, follow_remedy, wait_ended, wait_problem};
use weft_tests::process::Process;
use weft_tests::timing::{Mode, median};
use weft_tests::traffic::{ECHO_PORT, Echo, Flow, Stream, reaches, udp_round_trip, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, host, kernel, scenario};

const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(10);

fn named(fabric: &Fabric, host: &Host, name: &str) -> Result<Container> {
    let mut container = fabric.container(&format!("{name}-{}", host.name()))?;
    host.attach_with(&mut container, &["--name", name])?;
    Ok(container)
}

/// Applies a policy that isolates the containers with this name.
fn isolate(fabric: &Fabric, host: &Host, policy: &str, name: &str) -> Result<weft_tests::Outcome> {
    let file = fabric.home().join(format!("{policy}.yaml"));
    std::fs::write(
        &file,
        WEB.replace(
            "metadata: {name: web}",
            &format!("metadata: {{name: {policy}}}"),
        )
        .replace(
            "{matchLabels: {name: web}}",
            &format!("{{matchLabels: {{name: {name}}}}}"),
        ),
    )?;
    host.weft(&["policy", "apply", &file.display().to_string()])
}

/// Waits until a host has the policies with these names, and no others.
fn wait_policies(host: &Host, names: &[&str]) -> Result<()> {
    let has_them = || {
        let shown: Vec<Value> =
            serde_json::from_str(&host.expect(&["policy", "show", "-o", "json"])?)?;
        Ok(shown.iter().map(|policy| &policy["name"]).eq(names))
    };
    deadline::until_true(&format!("{} has {names:?}", host.name()), SOON, has_them).map(drop)
}

/// The 31 routers need all CPUs of a small machine, so a timed run takes the median of five rounds.
pub(crate) fn thirty_other_hosts(fabric: &Fabric) -> Result<()> {
    // The CPUs are the limit: each router also verifies the signed acknowledgements of all 30
    // others.
    let limit = SECOND / 2;
    let rounds = if Mode::current() == Mode::Timed { 5 } else { 1 };
    let mut hosts = fabric.hosts(31)?;
    host::mesh(&mut hosts, &[])?;
    let client = named(fabric, &hosts[0], "other")?;
    let webs = hosts[1..]
        .iter()
        .map(|host| named(fabric, host, "web"))
        .collect::<Result<Vec<_>>>()?;
    let _echoes = webs
        .iter()
        .map(|web| Echo::start(web.netns()))
        .collect::<Result<Vec<_>>>()?;
    webs.iter()
        .try_for_each(|web| wait_reaches(client.netns(), web.address(), SOON).map(drop))?;
    // The 31 hosts share one kernel, which would enable conntrack for them one at a time. So they
    // start with a policy that allows the client.
    let before = WEB
        .replace("name: front", "name: other")
        .replace("port: 80", "port: 7007, protocol: UDP");
    let mut times = Vec::new();
    for _ in 0..rounds {
        apply(fabric, &hosts[0], &before)?;
        deadline::pause(2 * SECOND);
        let flows = webs
            .iter()
            .map(|web| Flow::start(client.netns(), web.address(), SECOND / 50))
            .collect::<Result<Vec<_>>>()?;
        deadline::pause(SECOND / 2);
        let began = deadline::now();
        apply(fabric, &hosts[0], WEB)?;
        deadline::pause(3 * SECOND);
        let reports = std::thread::scope(|scope| {
            let threads: Vec<_> = flows
                .into_iter()
                .map(|flow| scope.spawn(|| flow.finish()))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a flow ends"))
                .collect::<Result<Vec<_>>>()
        })?;
        ensure!(
            reports.iter().all(|report| report.lost() < report.sent()),
            "a container never answered"
        );
        let is_open = |after: &Duration| {
            reports
                .iter()
                .any(|report| report.first_answer_after(began + *after).is_some())
        };
        times.push(
            (0..)
                .map(|step| SECOND / 200 * step)
                .find(|after| !is_open(after))
                .context("never")?,
        );
    }
    deadline::until_true("every host enforces the policy", SOON, || {
        std::thread::scope(|scope| {
            let client = client.netns();
            let ask = |web: &Container| {
                let to = web.address();
                scope.spawn(move || udp_round_trip(client, to, b"denied"))
            };
            let requests: Vec<_> = webs.iter().map(ask).collect();
            Ok(requests
                .into_iter()
                .all(|request| matches!(request.join(), Ok(Ok(false)))))
        })
    })?;
    ensure_in_time!(
        median(&times) <= limit,
        "in force everywhere after {times:?}"
    );
    Ok(())
}

#[test]
fn a_host_that_was_offline_has_the_policies_for_its_first_container_and_revives_no_deleted_one()
-> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &[])?;
        let other = named(fabric, &hosts[0], "other")?;
        isolate(fabric, &hosts[1], "old", "db")?.success("apply")?;
        hosts[1].expect(&["publish", "10.99.0.50:80", "db:80"])?;
        hosts[1].expect(&["egress", "db", "10.99.0.51"])?;
        wait_policies(&hosts[2], &["old"])?;
        hosts[2].terminate()?;
        isolate(fabric, &hosts[1], "new", "web")?.success("apply")?;
        hosts[1].expect(&["policy", "remove", "old"])?;
        hosts[1].expect(&["publish", "--remove", "10.99.0.50:80"])?;
        hosts[1].expect(&["reset", "--yes"])?;
        hosts[0].wait_status("the port is withdrawn", SOON, |status| {
            status["published"][0].is_null()
        })?;
        // This reply waits for every write that is due.
        hosts[0].allocated("saved")?;
        hosts[0].kill()?;
        hosts[0].launch(&[])?;
        hosts[0].wait_ready()?;

        hosts[2].launch(&[])?;
        hosts[2].wait_status("it answers", SOON, |_| true)?;
        let web = named(fabric, &hosts[2], "web")?;
        ensure!(
            hosts[2].netns().filters()?.contains("policy-isolated new"),
            "its first container is not isolated"
        );
        wait_reaches(web.netns(), other.address(), SOON)?;
        ensure!(!reaches(other.netns(), web.address())?);
        for host in [&hosts[0], &hosts[2]] {
            wait_policies(host, &["new"])?;
            host.wait_status("only egress is left", SOON, |status| {
                status["published"][0].is_null() && status["egress"][0]["host"].is_string()
            })?;
        }
        Ok(())
    })
}

/// Starts a router, and checks that nothing passes between the `denied` client and server.
fn restart_passes_nothing(
    host: &mut Host,
    denied: [&Container; 2],
    allowed: [&Container; 2],
) -> Result<()> {
    let stream = Stream::start(denied[0], denied[1], Duration::from_millis(1))?;
    let began = deadline::now();
    host.launch(&[])?;
    wait_reaches(allowed[0].netns(), allowed[1].address(), SOON)?;
    // A router holds a peer for at most 2 s, which an overloaded machine may use up.
    let is_overdue = began.elapsed() >= 2 * SECOND;
    let log = stream.finish()?;
    let passed = log.sent() - log.lost();
    ensure!(passed == 0 || is_overdue, "{passed} datagrams have passed");
    Ok(())
}

#[test]
fn a_restarted_router_admits_nothing_by_a_policy_that_was_replaced_meanwhile() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts.iter_mut().for_each(|host| host.set_secret("sleeve"));
        host::mesh(&mut hosts, &[])?;
        let other = named(fabric, &hosts[0], "other")?;
        let db = named(fabric, &hosts[1], "db")?;
        let open = named(fabric, &hosts[1], "open")?;
        for _ in 0..3 {
            isolate(fabric, &hosts[0], "only", "web")?.success("apply")?;
            wait_reaches(other.netns(), db.address(), SOON)?;
            hosts[1].terminate()?;
            isolate(fabric, &hosts[0], "only", "db")?.success("apply")?;

            restart_passes_nothing(&mut hosts[1], [&other, &db], [&other, &open])?;
        }
        Ok(())
    })
}

#[test]
fn a_restarted_router_sends_nothing_by_a_policy_that_was_replaced_meanwhile() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts.iter_mut().for_each(|host| host.set_secret("sleeve"));
        host::mesh(&mut hosts, &[])?;
        let db = named(fabric, &hosts[0], "db")?;
        let client = named(fabric, &hosts[1], "client")?;
        let open = named(fabric, &hosts[1], "open")?;
        let confine = |host: &Host, name: &str| {
            let policy = serde_json::json!({
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": {"name": "only"},
                "spec": {"podSelector": {"matchLabels": {"name": name}}, "policyTypes": ["Egress"]},
            });
            apply(fabric, host, &policy.to_string())
        };
        for _ in 0..3 {
            confine(&hosts[0], "web")?;
            wait_reaches(client.netns(), db.address(), SOON)?;
            hosts[1].terminate()?;
            confine(&hosts[0], "client")?;

            restart_passes_nothing(&mut hosts[1], [&client, &db], [&open, &db])?;
        }
        Ok(())
    })
}

/// The state of a crash between the two transactions that add the policies.
#[test]
fn a_restarted_candidate_keeps_no_policy_table_that_lacks_its_base_chains() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, [web, ..]) = two_hosts(fabric)?;
        apply(fabric, &hosts[0], WEB)?;
        hosts[0].expect(&["publish", "10.99.0.50:80", "web:80"])?;
        let _server = web.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
        let candidate = hosts[1].netns().clone();
        let vip = SocketAddr::from(([10, 99, 0, 50], 80));
        let connects =
            || candidate.run(|| Ok(TcpStream::connect_timeout(&vip, SECOND / 2).is_ok()));
        deadline::until_true("the backend's host trusts the candidate", SOON, || {
            Ok(hosts[0].netns().filters()?.contains("published port"))
        })?;
        deadline::until_true("the candidate forwards to the backend", SOON, || {
            Ok(candidate
                .filters()?
                .contains(&format!("to {}:80", web.address())))
        })?;
        // An orderly stop saves the peers' records, from which the next run knows the backend.
        hosts[1].terminate()?;
        for (family, chain) in [
            ("inet", "filter-forward"),
            ("inet", "route-output"),
            ("bridge", "filter-forward"),
        ] {
            let chain = format!("chain {family} weft_latch-weft {chain}");
            kernel::nft(&candidate, &format!("flush {chain}; delete {chain}"))?;
        }
        deadline::until_true("nothing filters the candidate", SOON, connects)?;

        // Without an answer, the router waits as long as it can before it replaces kept rules.
        hosts[0].freeze()?;
        hosts[1].launch(&[])?;
        hosts[1].wait_ready()?;
        let rules = candidate.filters()?;
        ensure!(rules.contains("jump output"), "{rules}");
        ensure!(!connects()?, "the candidate reaches an isolated backend");
        Ok(())
    })
}

#[test]
fn the_halves_of_a_broken_network_keep_their_policies_and_agree_afterwards() -> Result<()> {
    scenario(|fabric| {
        let (hosts, [web, front, other]) = two_hosts(fabric)?;
        isolate(fabric, &hosts[0], "both", "db")?.success("apply")?;
        wait_policies(&hosts[1], &["both"])?;
        fabric.cut(&hosts[0], &hosts[1])?;
        // Versions count changes, so the second change on one side outranks the first on the other.
        isolate(fabric, &hosts[0], "both", "other")?.success("apply")?;
        isolate(fabric, &hosts[0], "left", "db")?.success("apply")?;
        isolate(fabric, &hosts[1], "both", "front")?.success("apply")?;
        isolate(fabric, &hosts[1], "both", "web")?.success("apply")?;
        fabric.heal()?;
        hosts
            .iter()
            .try_for_each(|host| wait_policies(host, &["both", "left"]))?;
        wait_reaches(web.netns(), other.address(), SOON)?;
        deadline::until_true("the higher version counts", SOON, || {
            Ok(!reaches(other.netns(), web.address())?)
        })?;
        for host in &hosts {
            ensure!(
                host.weft(&["policy", "test", "other", "web", "80"])?.stdout
                    == "denied by both (ingress)\n"
            );
            ensure!(
                host.weft(&["policy", "test", &front.address().to_string(), "web", "80"])?
                    .code
                    == 0
            );
            let shown = host.expect(&["policy", "show"])?;
            ensure!(
                shown
                    .lines()
                    .any(|line| line.trim().starts_with("both") && line.contains(" web ")),
                "{shown}"
            );
        }
        Ok(())
    })
}

#[test]
fn different_policies_survive_a_partition_and_the_loser_of_a_conflict_is_reported() -> Result<()> {
    scenario(|fabric| {
        let (hosts, _containers) = two_hosts(fabric)?;
        fabric.cut(&hosts[0], &hosts[1])?;
        for (host, backend) in hosts.iter().zip(["front", "web"]) {
            let file = fabric.home().join("policy.json");
            let policy = serde_json::json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": host.name()},
            });
            std::fs::write(&file, policy.to_string())?;
            host.expect(&["policy", "apply", &file.display().to_string()])?;
            isolate(fabric, host, "both", backend)?.success("apply")?;
        }
        fabric.heal()?;
        for host in &hosts {
            wait_policies(host, &["both", "host1", "host2"])?;
            ensure!(wait_problem(host, Code::EntryConflict)?.subject == "policy/default/both");
            let listed: Value = serde_json::from_str(&host.expect(&["entries", "-o", "json"])?)?;
            let mut entries = listed["entries"].as_array().context("no entries")?.iter();
            ensure!(
                entries
                    .any(|one| one["name"] == "policy/default/host2" && one["author"] == "host2"),
                "{listed}"
            );
        }

        // While a host is cut off, it cannot know that the entry is still the same elsewhere.
        fabric.cut(&hosts[0], &hosts[1])?;
        hosts[1].wait_reaches(&[], 3 * SOON)?;
        ensure!(
            wait_problem(&hosts[1], Code::EntryConflict)?
                .remedy
                .commands
                .is_empty()
        );
        fabric.heal()?;
        hosts[1].wait_reaches(&["host1"], 3 * SOON)?;
        let hash = hosts[0].status()?["policies"]["hash"].take();
        follow_remedy(&hosts[1], Code::EntryConflict)?;
        wait_ended(&hosts[0], Code::EntryConflict)?;
        ensure!(
            hash.is_string() && hosts[0].status()?["policies"]["hash"] == hash,
            "a policy has changed"
        );
        Ok(())
    })
}

#[test]
fn each_denied_connection_is_shown_once_on_every_host_and_a_flood_only_in_part() -> Result<()> {
    scenario(|fabric| {
        let (hosts, [web, front, other]) = two_hosts(fabric)?;
        wait_reaches(other.netns(), web.address(), SOON)?;
        apply(fabric, &hosts[0], WEB)?;
        let (mut events, log) = (Command::new(host::binary()?), fabric.home().join("events"));
        events.arg("--socket").arg(hosts[1].socket()).arg("events");
        let _events = Process::start(hosts[1].netns(), events, &log)?;
        deadline::until_true("events begin", SOON, || {
            Ok(std::fs::read_to_string(&log)?.contains("ready"))
        })?;
        // TCP tries twice within this time.
        ensure!(
            other
                .netns()
                .run(|| Ok(TcpStream::connect_timeout(
                    &(web.address(), 80).into(),
                    3 * SECOND / 2
                )))?
                .is_err()
        );
        ensure!(!reaches(front.netns(), web.address())?);
        let drops = |host: &Host| {
            Ok::<Vec<Value>, anyhow::Error>(serde_json::from_str(
                &host.expect(&["policy", "drops", "-o", "json"])?,
            )?)
        };
        deadline::until_true("the other host hears of both", SOON, || {
            Ok(drops(&hosts[1])?.len() >= 2 && std::fs::read_to_string(&log)?.contains("icmp"))
        })?;
        let words = |one: &Value| {
            ["from", "to", "port", "policy", "direction", "host"]
                .map(|key| one[key].as_str().unwrap_or("?"))
                .join(" ")
        };
        let shown: Vec<String> = drops(&hosts[1])?.iter().map(words).collect();
        ensure!(
            shown
                == [
                    "other web 80 web ingress host1",
                    "front web icmp web ingress host1"
                ],
            "{shown:?}"
        );
        let told = std::fs::read_to_string(&log)?;
        ensure!(
            told.matches("other  → web 80 denied by web (ingress)")
                .count()
                == 1,
            "{told}"
        );

        let began = deadline::now();
        other.netns().run(|| {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
            (1..=20_000)
                .try_for_each(|port| socket.send_to(&[0], (web.address(), port)).map(drop))
                .map_err(Into::into)
        })?;
        ensure!(
            front
                .netns()
                .run(|| Ok(TcpStream::connect_timeout(
                    &(web.address(), ECHO_PORT).into(),
                    SECOND
                )))?
                .is_err()
        );
        let is_named = || {
            Ok(drops(&hosts[0])?
                .iter()
                .any(|one| words(one).starts_with("front web 7007")))
        };
        deadline::until_true("the flood hides no other client", SOON, is_named)?;
        let (count, allowed) = (
            drops(&hosts[0])?.len(),
            25 + 10 * usize::try_from(began.elapsed().as_secs() + 1)?,
        );
        ensure!(count <= allowed, "{count} connections were noted");
        let mut wget = Command::new("busybox");
        let metrics = hosts[0]
            .netns()
            .execute(
                wget.args(["wget", "-qO-", "http://127.0.0.1:6782/metrics"]),
                "",
                SOON,
            )?
            .success("wget")?;
        ensure!(
            metrics.contains("weft_denied_connections_total{direction=\"ingress\",policy=\"web\"}"),
            "{metrics}"
        );
        Ok(())
    })
}

#[test]
fn an_export_changes_nothing_in_its_cluster_and_restores_the_policies_in_a_new_one() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts
            .chunks_mut(1)
            .try_for_each(|alone| host::mesh(alone, &[]))?;
        let changes = |host: &Host, line: &str| -> Result<bool> {
            let words: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
            serde_json::from_str::<Value>(&host.expect(&words)?)?["changed"]
                .as_bool()
                .context("no `changed`")
        };
        let file = fabric.home().join("export.yaml");
        let restores = |host: &Host| -> Result<bool> {
            std::fs::write(&file, hosts[0].expect(&["policy", "export"])?)?;
            changes(host, &format!("policy apply {}", file.display()))
        };
        ensure!(!restores(&hosts[0])?, "an empty export changes something");
        apply(fabric, &hosts[0], WEB)?;
        apply(
            fabric,
            &hosts[0],
            &WEB.replace("metadata: {", "metadata: {namespace: shop, "),
        )?;
        ensure!(!restores(&hosts[0])? && restores(&hosts[1])?);
        wait_policies(&hosts[1], &["shop/web", "web"])?;
        ensure!(hosts[0].status()?["policies"]["hash"] == hosts[1].status()?["policies"]["hash"]);

        for line in [
            "policy remove --all",
            "publish 10.99.0.50:80 db:80",
            "egress db 10.99.0.51",
            "egress --remove db",
        ] {
            ensure!(
                changes(&hosts[0], line)? && !changes(&hosts[0], line)?,
                "{line}"
            );
        }
        Ok(())
    })
}

/// A further address of a host, whose ports lead to a container outside Weft.
const PUBLISHED: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 199);

/// Forwards [`PUBLISHED`] as Docker 28 does, also for the containers on other bridges.
fn publish_plain_container(fabric: &Fabric, host: &Host) -> Result<(Container, Echo)> {
    let plain = fabric.container("plain")?;
    let inside = plain.netns().name();
    let script = format!(
        "ip link add docker0 up type bridge
         ip address add 172.17.0.1/16 dev docker0
         ip link add vethplain up master docker0 type veth peer name eth0 netns {inside}
         ip -n {inside} link set eth0 up
         ip -n {inside} address add 172.17.0.2/16 dev eth0
         ip -n {inside} route add default via 172.17.0.1
         ip address add {PUBLISHED}/24 dev eth0
         sysctl -w net.ipv4.ip_forward=1
         iptables -t nat -A PREROUTING -d {PUBLISHED} -j DNAT --to-destination 172.17.0.2"
    );
    super::policy_gaps::shell(host, &script)?;
    let echo = Echo::start(plain.netns())?;
    Ok((plain, echo))
}

#[test]
fn the_example_fence_keeps_a_later_project_from_every_address_of_every_host() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let nas = fabric.host("nas")?;
        host::mesh(&mut hosts, &[])?;
        let mut echoes = Vec::new();
        for machine in hosts.iter().chain([&nas]) {
            echoes.push(Echo::start(machine.netns())?);
        }
        for host in &hosts {
            host.expect(&["expose"])?;
        }
        // The hosts' LAN stays outside `networks`, so that only `nodes` can close them.
        let lan = format!("{}/32", nas.address());
        let fence = include_str!("../../../examples/docker/fence.yaml")
            .replace("192.168.1.0/24", &lan)
            .replace("192.168.1.50/32", &lan)
            .replace(
                "{tcp: {destinationPort: {number: 445",
                "{udp: {destinationPort: {number: 445",
            )
            .replace("445", &ECHO_PORT.to_string());
        let attach = |project: &str, host: &Host| -> Result<Container> {
            let mut container = fabric.container(project)?;
            host.attach_with(&mut container, &["--name", "app", "--namespace", project])?;
            Ok(container)
        };
        let backup = attach("backup", &hosts[1])?;
        echoes.push(Echo::start(backup.netns())?);
        let wait = |from: &Container, to: Ipv4Addr, is_open: bool| {
            let what = format!("{} to {to} is open: {is_open}", from.name());
            let holds = || Ok(udp_round_trip(from.netns(), to, b"fence")? == is_open);
            deadline::until_true(&what, SOON, holds).map(drop)
        };
        wait(&backup, hosts[0].address(), true)?;
        let _plain = publish_plain_container(fabric, &hosts[0])?;
        let earlier = attach("earlier", &hosts[0])?;
        wait(&earlier, PUBLISHED, true)?;
        apply(fabric, &hosts[0], &fence)?;
        wait(&earlier, PUBLISHED, false)?;
        wait_policies(&hosts[1], &["cluster:nas", "cluster:fence"])?;

        let later = attach("later", &hosts[0])?;
        wait(&later, backup.address(), true)?;
        wait(&backup, nas.address(), true)?;
        wait(&backup, hosts[0].address(), false)?;
        let mut closed = vec![nas.address()];
        for (number, host) in (1..).zip(&hosts) {
            let added = Ipv4Addr::new(10, 99, 0, 200 + number);
            host.netns().ip(&format!("addr add {added}/24 dev eth0"))?;
            let bridge = host.status()?["peer"]["bridge_addresses"][0].clone();
            closed.extend([host.address(), added, serde_json::from_value(bridge)?]);
        }
        for address in &closed {
            let address = address.to_string();
            deadline::until_true(&format!("{address} is denied"), SOON, || {
                let verdict = hosts[0].weft(&["policy", "test", "app.later", &address, "22"])?;
                Ok(verdict.stdout.contains("denied by cluster:fence"))
            })?;
            wait(&later, address.parse()?, false)?;
        }
        let drops = hosts[0].expect(&["policy", "drops"])?;
        ensure!(drops.contains("cluster:fence"), "{drops}");

        let exported = hosts[1].expect(&["policy", "export"])?;
        ensure!(apply(fabric, &hosts[0], &exported)?.contains("2 policies unchanged"));
        hosts[0].expect(&["policy", "remove", "cluster:fence", "nas"])?;
        wait(&later, nas.address(), true)?;
        wait(&later, hosts[1].address(), true)
    })
}

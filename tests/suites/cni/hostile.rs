//! Malicious names and paths, and a pod that is root in its namespace and spoofs its neighbours.
//!
//! ```text
//!   evil ─┐
//!   good ─┴─ bridge "weft" of host1 ── underlay ── host2 ── far
//! ```

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use weft_tests::cni::{
    Attachment, Conflist, Holdings, Runtime, Verb, addresses, network, network_with, runtime,
    serving,
};
use weft_tests::kernel::port_drops;
use weft_tests::traffic::{
    ECHO_PORT, Echo, advertise, bind_udp, ping, tcp_round_trip, udp_round_trip, udp_send,
    wait_reaches,
};
use weft_tests::{Fabric, Host, Netns, deadline, host, scenario};

/// All files below a directory, by path.
fn files(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() && !path.is_symlink() {
            found.extend(files(&path));
        } else {
            found.push(path.display().to_string());
        }
    }
    found.sort();
    found
}

#[test]
fn hostile_names_are_refused_and_reach_no_file_and_no_shell() -> Result<()> {
    scenario(|fabric| {
        let (mut host, runtime) = serving(fabric)?;
        let container = fabric.container("c1")?;
        let list = network(&host, "1.1.0")?;
        let good = Attachment::new("good", container.netns());
        runtime.add(&list, &good)?;
        runtime.del(&list, &good)?;
        let before = Holdings::of(&host)?;
        let beside = files(fabric.home());
        let mark = fabric.home().join("mark");
        let long = "a".repeat(4096);
        let shell = format!("$(touch {0})`touch {0}`;touch {0}", mark.display());
        let hostile = [
            "../../x",
            "..",
            "/etc/passwd",
            "a/../../b",
            ";rm -rf x",
            "$(id)",
            "a\nb",
            "ü",
            "%s%n",
            &shell,
            &long,
        ];
        for bad in hostile {
            for verb in [Verb::Add, Verb::Del, Verb::Check] {
                let mut pod = good.clone();
                pod.container_id = bad.to_owned();
                let (code, _) = runtime
                    .run(&runtime.prepare(verb, &list, 0, Some(&pod))?)?
                    .refused()
                    .context(bad.to_owned())?;
                ensure!(code == 4, "container id {bad:?}: {code}");
                if bad == long {
                    continue; // a network's name may be long
                }
                let mut named = list.clone();
                named.name = bad.to_owned();
                let (code, _) = runtime
                    .run(&runtime.prepare(verb, &named, 0, Some(&good))?)?
                    .refused()
                    .context(bad.to_owned())?;
                ensure!(code == 7, "network name {bad:?}: {code}");
            }
            for args in [
                format!("IP={bad}"),
                format!("MAC={bad}"),
                format!("{bad}=x"),
                bad.to_owned(),
                format!("K8S_POD_NAME={bad};{bad}"),
            ] {
                let call = runtime
                    .prepare(Verb::Add, &list, 0, Some(&good))?
                    .env("CNI_ARGS", &args);
                let answer = runtime.run(&call)?;
                ensure!(
                    answer.code != 0,
                    "CNI_ARGS {args:?} was taken: {}",
                    answer.text()
                );
                answer.refused()?;
            }
        }
        // Without a router, the plugin leaves notes, which contain only the name.
        host.kill()?;
        for bad in hostile {
            let mut pod = good.clone();
            pod.container_id = bad.to_owned();
            runtime
                .run(&runtime.prepare(Verb::Del, &list, 0, Some(&pod))?)?
                .refused()?;
        }
        ensure!(
            files(fabric.home()) == beside,
            "{:?}\n{:?}",
            beside,
            files(fabric.home())
        );
        ensure!(!mark.exists(), "a shell has run");
        host.launch(&[])?;
        host.wait_ready()?;
        before.wait_again(&host, Duration::from_secs(10)).map(drop)
    })
}

#[test]
fn pod_metadata_from_kubernetes_is_treated_as_data() -> Result<()> {
    scenario(|fabric| {
        let (host, runtime) = serving(fabric)?;
        let container = fabric.container("c1")?;
        let pod = Attachment::new("c1", container.netns())
            .arg("IgnoreUnknown", "1")
            .arg("K8S_POD_NAMESPACE", "../../..")
            .arg("K8S_POD_NAME", "$(reboot)")
            .arg("K8S_POD_INFRA_CONTAINER_ID", &"f".repeat(64));
        let list = network(&host, "1.0.0")?;
        runtime.add(&list, &pod)?;
        runtime.check(&list, &pod)?;
        runtime.del(&list, &pod).map(drop).map_err(Into::into)
    })
}

#[test]
fn addresses_and_devices_that_a_pod_may_not_have_are_refused() -> Result<()> {
    scenario(|fabric| {
        let (host, runtime) = serving(fabric)?;
        let (c1, c2) = (fabric.container("c1")?, fabric.container("c2")?);
        let list = network(&host, "1.0.0")?;
        let taken = addresses(
            &runtime
                .add(&list, &Attachment::new("c1", c1.netns()))?
                .result,
        )?;
        let before = Holdings::of(&host)?;
        let taken = taken.first().context("no address")?.0.to_string();
        for wanted in [
            taken.as_str(),
            "10.32.0.0",
            "10.47.255.255",
            "0.0.0.0",
            "127.0.0.1",
            "224.0.0.1",
            "10.32.0.9/33",
            "::1",
        ] {
            let pod = Attachment::new("c2", c2.netns()).capability("ips", json!([wanted]));
            let mut asking = list.clone();
            asking.plugins[0].insert("capabilities".to_owned(), json!({"ips": true}));
            let answer = runtime.add(&asking, &pod);
            ensure!(answer.is_err(), "{wanted}: {answer:?}");
        }
        for (key, value) in [
            ("bridge", json!("eth0")),
            ("bridge", json!("../x")),
            ("mtu", json!(1)),
            ("mtu", json!(1_000_000)),
        ] {
            let mut asking = list.clone();
            asking.plugins[0].insert(key.to_owned(), value.clone());
            let answer = runtime.add(&asking, &Attachment::new("c2", c2.netns()));
            ensure!(answer.is_err(), "{key} {value}: {answer:?}");
        }
        before.wait_again(&host, Duration::from_secs(5))?;
        ensure!(
            c2.netns().ip("-o link")?.lines().count() == 1,
            "a refused pod got an interface"
        );
        Ok(())
    })
}

/// Three pods on two hosts, all by our plugin.
struct Neighbourhood {
    hosts: Vec<Host>,
    evil: weft_tests::Container,
    good: weft_tests::Container,
    far: weft_tests::Container,
}

fn neighbourhood(fabric: &Fabric) -> Result<Neighbourhood> {
    let mut hosts = fabric.hosts(2)?;
    host::mesh(&mut hosts, &[])?;
    let (near, away) = (runtime(fabric, &hosts[0])?, runtime(fabric, &hosts[1])?);
    let lists: Vec<Conflist> = hosts
        .iter()
        .map(|host| network(host, "1.1.0"))
        .collect::<Result<_>>()?;
    let connect = |runtime: &Runtime, list: &Conflist, name: &str| {
        let mut container = fabric.container(name)?;
        let added = runtime.add(list, &Attachment::new(name, container.netns()))?;
        match addresses(&added.result)?.first() {
            Some((IpAddr::V4(address), _)) => container.set_address(*address),
            other => bail!("no IPv4 address: {other:?}"),
        }
        Ok(container)
    };
    let evil = connect(&near, &lists[0], "evil")?;
    let good = connect(&near, &lists[0], "good")?;
    let far = connect(&away, &lists[1], "far")?;
    wait_reaches(good.netns(), far.address(), Duration::from_secs(10))?;
    wait_reaches(evil.netns(), good.address(), Duration::from_secs(10))?;
    Ok(Neighbourhood {
        hosts,
        evil,
        good,
        far,
    })
}

/// The IPv6 configuration of a namespace, apart from what is link-local.
fn learned(netns: &Netns) -> Result<String> {
    let routes = netns.ip("-6 route show default")?;
    let addresses = netns.ip("-6 -o addr show scope global")?;
    Ok(routes + &addresses)
}

#[test]
fn router_advertisements_from_a_pod_have_no_effect() -> Result<()> {
    scenario(|fabric| {
        let neighbourhood = neighbourhood(fabric)?;
        let places = [
            neighbourhood.good.netns(),
            neighbourhood.far.netns(),
            neighbourhood.hosts[0].netns(),
            neighbourhood.hosts[1].netns(),
        ];
        for _ in 0..3 {
            advertise(neighbourhood.evil.netns())?;
            deadline::pause(Duration::from_millis(300));
        }
        for place in places {
            ensure!(
                learned(place)?.is_empty(),
                "{} believed it: {}",
                place.name(),
                learned(place)?
            );
        }
        Ok(())
    })
}

#[test]
fn a_pod_reaches_no_port_of_the_mesh_on_its_own_host_or_another() -> Result<()> {
    scenario(|fabric| {
        let neighbourhood = neighbourhood(fabric)?;
        let evil = neighbourhood.evil.netns();
        for host in &neighbourhood.hosts {
            for port in [6783, 6784] {
                for _ in 0..50 {
                    // Both a reject and a silent drop are fine.
                    let _ = udp_send(evil, (host.address(), port).into(), &[0; 64]);
                }
            }
            let reached = evil.run(|| {
                let to = (host.address(), 6783).into();
                Ok(std::net::TcpStream::connect_timeout(&to, Duration::from_millis(700)).is_ok())
            })?;
            ensure!(
                !reached,
                "a pod can speak to the mesh port of {}",
                host.name()
            );
        }
        wait_reaches(
            neighbourhood.good.netns(),
            neighbourhood.far.address(),
            Duration::from_secs(3),
        )
        .map(drop)
    })
}

#[test]
fn a_pod_with_a_neighbour_s_addresses_is_forgotten_when_it_stops() -> Result<()> {
    scenario(|fabric| {
        let neighbourhood = neighbourhood(fabric)?;
        let Neighbourhood {
            evil, good, far, ..
        } = &neighbourhood;
        let _echo = Echo::start(good.netns())?;
        let mac = good.netns().ip("-o link show dev eth0")?;
        let mac = mac
            .split_whitespace()
            .skip_while(|word| *word != "link/ether")
            .nth(1)
            .context("no MAC")?;
        let own = evil.netns().ip("-o link show dev eth0")?;
        let own = own
            .split_whitespace()
            .skip_while(|word| *word != "link/ether")
            .nth(1)
            .context("no MAC")?;
        // The attacker takes its neighbour's MAC and IP address, and sends to all pods with them.
        evil.netns().ip(&format!("link set eth0 address {mac}"))?;
        evil.netns()
            .ip(&format!("addr add {}/32 dev eth0", good.address()))?;
        ping(evil.netns(), far.address(), 5, 56)?;
        // The attacker stops. One packet from the neighbour restores connectivity.
        evil.netns()
            .ip(&format!("addr del {}/32 dev eth0", good.address()))?;
        evil.netns().ip(&format!("link set eth0 address {own}"))?;
        ping(good.netns(), far.address(), 1, 56)?;
        wait_reaches(far.netns(), good.address(), Duration::from_secs(5))?;
        let answer = tcp_round_trip(far.netns(), good.address(), b"it is me")?;
        ensure!(
            answer == b"it is me",
            "port {ECHO_PORT} of the neighbour answers something else"
        );
        Ok(())
    })
}

/// Runs a command in a namespace and returns its output.
fn tool(netns: &Netns, program: &str, words: &str) -> Result<String> {
    let mut command = Command::new(program);
    netns
        .execute(command.args(words.split(' ')), "", Duration::from_secs(10))?
        .success(words)
}

fn mac_of(netns: &Netns) -> Result<String> {
    let shown = netns.ip("-o link show dev eth0")?;
    let mac = shown
        .split_whitespace()
        .skip_while(|word| *word != "link/ether")
        .nth(1);
    Ok(mac.context("no MAC")?.to_owned())
}

/// Sends broadcast and unicast datagrams from a port, optionally with a spoofed source address.
fn shout(from: &Netns, source: Ipv4Addr, port: u16, to: &[(Ipv4Addr, u16)]) -> Result<()> {
    from.run(|| {
        let socket = bind_udp(source, port)?;
        socket.set_broadcast(true)?;
        for address in to {
            // Errors are expected: the address does not resolve, or the filter drops the datagram.
            let _ = socket.send_to(b"in another's name", address);
        }
        Ok(())
    })
}

/// The attacks available to root in a pod, by the drop reason that counts them.
fn attack(neighbourhood: &Neighbourhood, reason: &str, own: &str) -> Result<()> {
    const ALL_HOSTS: Ipv4Addr = Ipv4Addr::BROADCAST;
    let Neighbourhood {
        evil, good, far, ..
    } = neighbourhood;
    let netns = evil.netns();
    match reason {
        "spoofed-mac" => {
            netns.ip(&format!("link set eth0 address {}", mac_of(good.netns())?))?;
            shout(
                netns,
                evil.address(),
                0,
                &[(ALL_HOSTS, 9), (far.address(), 9)],
            )?;
            netns.ip(&format!("link set eth0 address {own}")).map(drop)
        }
        "spoofed-ipv4" => {
            // The destination needs a neighbour entry, or the filter would drop the ARP request
            // instead.
            netns.ip(&format!(
                "neigh replace {} lladdr {} dev eth0",
                far.address(),
                mac_of(far.netns())?
            ))?;
            shout(
                netns,
                good.address(),
                0,
                &[(ALL_HOSTS, 9), (far.address(), 9)],
            )
        }
        "spoofed-arp" => {
            netns.flush_neighbours()?;
            shout(netns, good.address(), 0, &[(far.address(), 9)])?;
            // Setting the MAC address again makes the kernel announce all addresses of the
            // interface.
            netns.ip(&format!("link set eth0 address {own}")).map(drop)
        }
        "rogue-router" => advertise(netns),
        "rogue-dhcp" => shout(netns, evil.address(), 67, &[(ALL_HOSTS, 68)]),
        other => bail!("no attack is called {other}"),
    }
}

#[test]
fn a_pod_that_keeps_spoofing_harms_no_other_pod() -> Result<()> {
    scenario(|fabric| {
        let neighbourhood = neighbourhood(fabric)?;
        let Neighbourhood {
            evil,
            good,
            far,
            hosts,
        } = &neighbourhood;
        let (_near, _away) = (Echo::start(good.netns())?, Echo::start(far.netns())?);
        let own = mac_of(evil.netns())?;
        let truth = mac_of(good.netns())?;
        evil.netns()
            .ip(&format!("addr add {}/32 dev eth0", good.address()))?;
        let reasons = [
            "spoofed-mac",
            "spoofed-ipv4",
            "spoofed-arp",
            "rogue-router",
            "rogue-dhcp",
        ];
        for reason in reasons {
            let before = port_drops(hosts[0].netns())?;
            let stop = AtomicBool::new(false);
            let lies = AtomicU32::new(0);
            std::thread::scope(|scope| {
                let lying = scope.spawn(|| -> Result<()> {
                    while !stop.load(Ordering::Relaxed) {
                        attack(&neighbourhood, reason, &own)?;
                        lies.fetch_add(1, Ordering::Relaxed);
                    }
                    Ok(())
                });
                // The other pods exchange traffic until the attacker has spoofed several times,
                // however slow it is.
                let goes_on = |round: &u32| {
                    *round < 15 || lies.load(Ordering::Relaxed) <= 3 && !lying.is_finished()
                };
                let honest = (0..).take_while(goes_on).try_for_each(|_| -> Result<()> {
                    // Each pod must resolve the other's address again, and only the real owner may
                    // reply.
                    far.netns().flush_neighbours()?;
                    for (from, to) in [(far, good), (good, far)] {
                        let answer = tcp_round_trip(from.netns(), to.address(), b"is it you?")?;
                        ensure!(
                            answer == b"is it you?",
                            "something else answers for {}",
                            to.name()
                        );
                    }
                    let told = far.netns().ip(&format!("neigh show {}", good.address()))?;
                    // The kernel may have forgotten the entry again, but it never holds another MAC
                    // address.
                    let elsewhere = told.contains("lladdr") && !told.contains(&truth);
                    ensure!(
                        !elsewhere,
                        "{} is thought to be elsewhere: {told}",
                        good.name()
                    );
                    deadline::pause(Duration::from_millis(50));
                    Ok(())
                });
                stop.store(true, Ordering::Relaxed);
                lying
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                honest
            })
            .with_context(|| format!("while it goes on with {reason}"))?;
            for place in [
                good.netns(),
                far.netns(),
                hosts[0].netns(),
                hosts[1].netns(),
            ] {
                ensure!(
                    learned(place)?.is_empty(),
                    "{} believed it: {}",
                    place.name(),
                    learned(place)?
                );
            }
            let after = port_drops(hosts[0].netns())?;
            ensure!(
                after.get(reason) > before.get(reason),
                "{reason} is not counted: {before:?} {after:?}"
            );
        }
        Ok(())
    })
}

/// A host with a router and two pods, and an external host on the underlay without a route to pods.
fn outside(
    fabric: &Fabric,
    further: serde_json::Value,
) -> Result<(Host, Vec<weft_tests::Container>, Host)> {
    let world = fabric.host("world")?;
    let (host, runtime) = serving(fabric)?;
    let list = network_with(&host, "1.0.0", further)?;
    let mut pods = Vec::new();
    for name in ["c1", "c2"] {
        let mut pod = fabric.container(name)?;
        let added = runtime.add(&list, &Attachment::new(name, pod.netns()))?;
        match addresses(&added.result)?.first() {
            Some((IpAddr::V4(address), _)) => pod.set_address(*address),
            other => bail!("no IPv4 address: {other:?}"),
        }
        pods.push(pod);
    }
    Ok((host, pods, world))
}

#[test]
fn a_pod_is_masqueraded_to_external_hosts_unless_that_is_disabled() -> Result<()> {
    scenario(|fabric| {
        let (host, pods, world) = outside(fabric, json!({}))?;
        let _echo = Echo::start(world.netns())?;
        ensure!(
            world.netns().ip("route get 10.32.0.2").is_err(),
            "there is a return route"
        );
        deadline::until_true(
            "an external host answers a pod",
            Duration::from_secs(5),
            || udp_round_trip(pods[0].netns(), world.address(), b"hello"),
        )?;
        ensure!(
            tool(host.netns(), "nft", "list ruleset")?.contains("masquerade"),
            "by what?"
        );
        Ok(())
    })?;
    scenario(|fabric| {
        let (host, pods, world) = outside(fabric, json!({"ipMasq": false}))?;
        let _echo = Echo::start(world.netns())?;
        host.netns()
            .run(|| Ok(std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?))?;
        for _ in 0..3 {
            ensure!(
                !udp_round_trip(pods[0].netns(), world.address(), b"hello")?,
                "by whose address?"
            );
        }
        ensure!(
            !tool(host.netns(), "nft", "list ruleset")?.contains("masquerade"),
            "masquerade"
        );
        // With a return route, the pod's own address works too.
        world
            .netns()
            .ip(&format!("route add 10.32.0.0/12 via {}", host.address()))?;
        deadline::until_true(
            "an external host answers a pod",
            Duration::from_secs(5),
            || udp_round_trip(pods[0].netns(), world.address(), b"hello"),
        )?;
        Ok(())
    })
}

/// Checks that pods reach each other and external hosts although the FORWARD chain drops
/// everything, bridged frames included. Without our rules they reach nothing.
fn through_a_chain_that_drops(program: &str) -> Result<()> {
    scenario(|fabric| {
        let world = fabric.host("world")?;
        let mut host = fabric.host("host1")?;
        let netns = host.netns().clone();
        let tables = |words: &str| tool(&netns, program, words);
        tables("-P FORWARD DROP")?;
        let switch = "/proc/sys/net/bridge/bridge-nf-call-iptables";
        host.netns()
            .run(|| std::fs::write(switch, "1").context("the tests need br_netfilter"))?;
        host.launch(&[])?;
        host.wait_ready()?;
        let runtime = runtime(fabric, &host)?;
        let list = network(&host, "1.0.0")?;
        let pods = ["c1", "c2"].map(|name| fabric.container(name));
        let mut places = Vec::new();
        for (name, pod) in ["c1", "c2"].into_iter().zip(pods) {
            let pod = pod?;
            let added = runtime.add(&list, &Attachment::new(name, pod.netns()))?;
            match addresses(&added.result)?.first() {
                Some((IpAddr::V4(address), _)) => places.push((pod, *address)),
                other => bail!("no IPv4 address: {other:?}"),
            }
        }
        let (_far, _near) = (
            Echo::start(world.netns())?,
            Echo::start(places[1].0.netns())?,
        );
        let works = || -> Result<(bool, bool)> {
            let from = places[0].0.netns();
            let hello = |to| udp_round_trip(from, to, b"hello");
            Ok((hello(places[1].1)?, hello(world.address())?))
        };
        let reached = || Ok(works()? == (true, true));
        deadline::until_true(
            "pods reach each other and an external host",
            Duration::from_secs(5),
            reached,
        )?;
        let rules = tables("-S FORWARD")?;
        ensure!(
            rules.contains("-P FORWARD DROP") && rules.contains("weft/weft"),
            "{rules}"
        );
        host.freeze()?;
        tables("-F FORWARD")?;
        let without = works();
        host.thaw()?;
        ensure!(without? == (false, false), "the chain blocked nothing");
        Ok(())
    })
}

#[test]
fn pods_get_through_a_forward_chain_that_drops_of_iptables_nft() -> Result<()> {
    through_a_chain_that_drops("iptables-nft")
}

#[test]
fn pods_get_through_a_forward_chain_that_drops_of_iptables_legacy() -> Result<()> {
    through_a_chain_that_drops("iptables-legacy")
}

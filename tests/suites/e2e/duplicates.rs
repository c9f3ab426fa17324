//! Duplicate addresses: the older lease keeps the address, the younger gives way, and both hosts
//! report it.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_api::{Client, CniAdd, CniName, Namespace, Request};
use weft_tests::problems::{Code, follow_remedy, wait_ended, wait_problem};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Host, deadline, host, scenario};

const FLAGS: [&str; 2] = ["--range", "10.32.0.0/24"];
const LIMIT: Duration = Duration::from_secs(30);

fn has_carrier(container: &Container) -> Result<bool> {
    Ok(container
        .netns()
        .ip("-o link show dev eth0")?
        .contains("LOWER_UP"))
}

fn wait_duplicate(host: &Host, [winner, settlement]: [&str; 2], ended: bool) -> Result<Value> {
    host.wait_status(
        &format!("a duplicate that {winner} has won; ended: {ended}"),
        LIMIT,
        |status| {
            let duplicate = &status["ipam"]["duplicates"][0];
            duplicate["winner"] == winner
                && duplicate["settlement"] == settlement
                && duplicate["ended"] == ended
        },
    )
}

/// Stops the router of `victim`, whose containers keep running, and has `remover` remove it.
fn remove(victim: &mut Host, remover: &Host) -> Result<()> {
    remover.wait_status("the owners are known", LIMIT, |status| {
        status["ipam"]["owners"][0].is_object()
    })?;
    victim.kill()?;
    remover.wait_reaches(&[], LIMIT)?;
    remover
        .expect(&["peer", "remove", "--force", victim.name()])
        .map(drop)
}

fn relaunch(host: &mut Host, peer: &Host) -> Result<()> {
    host.launch(&[FLAGS[0], FLAGS[1], &peer.address().to_string()])?;
    host.wait_ready().map(drop)
}

#[test]
fn the_older_container_wins_without_its_state_and_the_younger_returns_when_it_ends() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let [first, second] = &mut hosts[..] else {
            unreachable!()
        };
        let (mut older, mut younger) = (fabric.container("older")?, fabric.container("younger")?);
        let mut client = fabric.container("client")?;
        let address = first.attach(&mut older)?;
        second.attach(&mut client)?;
        remove(first, second)?;
        second.attach_with(&mut younger, &["--address", &format!("{address}/24")])?;

        // Only the kernel still knows the age of the older lease.
        std::fs::remove_dir_all(first.state_dir())?;
        relaunch(first, second)?;
        for host in [&*first, &*second] {
            wait_duplicate(host, ["host1", "disconnected"], false)?;
            ensure!(wait_problem(host, Code::DuplicateAddress)?.subject == address.to_string());
        }
        deadline::until_true("the younger is disconnected", LIMIT, || {
            Ok(!has_carrier(&younger)?)
        })?;
        wait_reaches(client.netns(), address, LIMIT)?;
        ensure!(has_carrier(&older)?);

        first.expect(&["detach", older.netns().name()])?;
        wait_duplicate(second, ["host1", "disconnected"], true)?;
        wait_ended(second, Code::DuplicateAddress)?;
        wait_reaches(client.netns(), address, LIMIT).map(drop)
    })
}

#[test]
fn the_remedy_gives_the_younger_container_another_address_and_changes_nothing_else() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let [first, second] = &mut hosts[..] else {
            unreachable!()
        };
        let mut older = fabric.container("older")?;
        let mut younger = fabric.container("younger")?;
        let address = first.attach(&mut older)?;
        remove(first, second)?;
        let options = "--id web --ifname net0 --name web --name www --namespace shop --label \
                       tier=front --no-default-route";
        let options = format!("{options} --address {address}/24");
        second.attach_with(&mut younger, &Vec::from_iter(options.split(' ')))?;
        let before = second.status()?["attachments"][0].take();
        relaunch(first, second)?;

        follow_remedy(second, Code::DuplicateAddress)?;
        wait_ended(first, Code::DuplicateAddress)?;
        let mut after = second.status()?["attachments"][0].take();
        for changed in ["addresses", "mac"] {
            ensure!(after[changed] != before[changed], "{after}");
            after[changed] = before[changed].clone();
        }
        ensure!(after == before, "{before} has become {after}");
        wait_reaches(younger.netns(), address, LIMIT).map(drop)
    })
}

#[test]
fn a_mac_address_on_two_hosts_is_reported() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let pods = [fabric.container("one")?, fabric.container("two")?];
        for (host, pod) in hosts.iter().zip(&pods) {
            let namespace = Namespace::open(pod.netns().name())?;
            let add = CniAdd {
                name: CniName {
                    container: "pod".to_owned(),
                    ifname: "eth0".to_owned(),
                },
                network: "weft".to_owned(),
                runtime: None,
                netns: namespace.path().display().to_string(),
                bridge: None,
                mtu: None,
                mac: Some("02:00:00:00:00:01".to_owned()),
                hairpin: true,
                ports: Vec::new(),
                addresses: Vec::new(),
                subnet: None,
                gateway: None,
                routes: None,
                ip_masq: false,
                timeout_ms: 30_000,
                pod: None,
                pod_uid: None,
                names: Vec::new(),
            };
            Client::new(host.socket()).call_with(
                &Request::CniAdd(Box::new(add)),
                &namespace.into_descriptors()?,
            )?;
        }
        hosts
            .iter()
            .try_for_each(|host| wait_problem(host, Code::DuplicateMac).map(drop))
    })
}

#[test]
fn a_younger_bridge_address_is_replaced_and_containers_get_the_new_gateway() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let [first, second] = &mut hosts[..] else {
            unreachable!()
        };
        let (mut older, mut client) = (fabric.container("older")?, fabric.container("client")?);
        let address = first.attach(&mut older)?;
        remove(first, second)?;
        let contested = format!("{address}/24");
        deadline::until_true("the bridge has the address", LIMIT, || {
            Ok(second.weft(&["expose", &contested])?.code == 0)
        })?;
        second.attach(&mut client)?;
        wait_reaches(client.netns(), address, LIMIT)?;
        // Without an announcement, the client would keep the MAC address of the bridge for an hour.
        client
            .netns()
            .ip("ntable change name arp_cache dev eth0 base_reachable 7200000")?;

        relaunch(first, second)?;
        let status = second.wait_status("another bridge address", LIMIT, |status| {
            status["exposed"][0]
                .as_str()
                .is_some_and(|exposed| exposed != contested)
        })?;
        let gateway = status["exposed"][0]
            .as_str()
            .unwrap_or_default()
            .replace("/24", " ");
        deadline::until_true("the container has the new gateway", LIMIT, || {
            Ok(client.netns().ip("route show default")?.contains(&gateway))
        })?;
        wait_reaches(client.netns(), address, LIMIT)?;
        ensure!(
            !second
                .netns()
                .ip("addr show dev weft")?
                .contains(&contested)
        );
        [first, second]
            .iter()
            .try_for_each(|host| wait_duplicate(host, ["host1", "replaced"], true).map(drop))
    })
}

#[test]
fn a_router_without_its_state_file_recovers_its_bridge_address_and_its_external_leases()
-> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &FLAGS)?;
        let [first, second] = &mut hosts[..] else {
            unreachable!()
        };
        let leased = first.allocated("external")?;
        let exposed = first.expect(&["expose"])?;
        let bridge_address = exposed.split('/').next().unwrap_or_default();
        deadline::until_true("the peer has the record with both leases", LIMIT, || {
            Ok(second
                .netns()
                .ip("neigh show dev weft")?
                .contains(&format!("{bridge_address} ")))
        })?;
        first.kill()?;
        for file in std::fs::read_dir(first.state_dir())? {
            let path = file?.path();
            if !path.ends_with("identity") {
                std::fs::remove_file(path)?;
            }
        }
        relaunch(first, second)?;
        ensure!(first.allocated("new")? != leased);
        ensure!(first.lookup("external")? == Some(leased));
        ensure!(first.status()?["exposed"][0] == exposed.trim());
        Ok(())
    })
}

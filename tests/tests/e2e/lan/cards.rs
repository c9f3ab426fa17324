//! `weft attach --card`: a LAN becomes part of the containers' Ethernet, without a loop.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;

use anyhow::{Result, ensure};
use weft_tests::cni::{self, Attachment};
use weft_tests::process::Process;
use weft_tests::traffic::{Copies, wait_reaches};
use weft_tests::{Fabric, Host, Netns, System, deadline, frames, host, kernel, scenario};

use super::{SECOND, SOON, Site};

/// The address of the machine outside, in the network of the containers.
const ROBOT: Ipv4Addr = Ipv4Addr::new(10, 47, 0, 9);
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 0, 1);
/// A MAC address that a pod has chosen for itself.
const CHOSEN: [u8; 6] = [2, 0, 0, 0, 7, 7];

/// Three hosts with a container each. They have no address in the LAN, and the last one has no card there.
fn with_robot(fabric: &Fabric, secret: Option<&str>) -> Result<Site> {
    let mut site = Site::new(fabric, 3, secret, &[])?;
    site.attach_everywhere(fabric, "web")?;
    let refused = site.hosts[0].weft(&["attach", "--card", "eth1"])?;
    ensure!(refused.code == 1 && refused.stderr.contains("it has the address 10.99.1.1"), "{refused:?}");
    for machine in site.hosts.iter().chain([&site.outside]) {
        machine.netns().ip("addr flush dev eth1 scope global")?;
    }
    site.hosts[2].netns().ip("link del eth1")?;
    site.hosts[2].expect(&["ipam", "claim", "--id", "robot", &ROBOT.to_string()])?;
    site.outside.netns().ip(&format!("addr add {ROBOT}/12 dev eth1"))?;
    site.outside.netns().ip("route add 224.0.0.0/4 dev eth1")?;
    Ok(site)
}

fn attach_card(site: &Site, at: usize) -> Result<String> {
    // The router hears a moment later that the card has lost its address.
    Ok(deadline::until("the card is attached", SOON, || {
        site.hosts[at].expect(&["attach", "--card", "eth1"]).map(Some)
    })?
    .0)
}

/// How often one datagram to a group arrives.
fn copies(from: &Netns, to: &Netns) -> Result<usize> {
    let receiver = to.run(|| Ok(UdpSocket::bind((GROUP, 7400))?))?;
    receiver.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)?;
    receiver.set_read_timeout(Some(SECOND / 2))?;
    from.run(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(b"here", (GROUP, 7400))?))?;
    Ok((0..100).take_while(|_| receiver.recv(&mut [0; 8]).is_ok()).count())
}

fn wait_one_copy(site: &Site) -> Result<()> {
    let (robot, container) = (site.outside.netns(), site.container(2).netns());
    deadline::until_true("multicast arrives once, both ways", SOON, || {
        Ok(copies(robot, container)? == 1 && copies(container, robot)? == 1)
    })?;
    wait_reaches(container, ROBOT, SOON).map(drop)
}

/// How many cards are ports of a bridge.
fn ports(site: &Site) -> usize {
    let is_port =
        |host: &&Host| host.netns().ip("link show dev eth1").is_ok_and(|link| link.contains("master"));
    site.hosts[..2].iter().filter(is_port).count()
}

/// A site with an attached card on each of the first two hosts.
fn with_two_cards(fabric: &Fabric, secret: Option<&str>) -> Result<Site> {
    let site = with_robot(fabric, secret)?;
    let (first, second) = (attach_card(&site, 0)?, attach_card(&site, 1)?);
    ensure!(first.contains("one Ethernet") && second.contains("takes over"), "{first}{second}");
    wait_one_copy(&site)?;
    Ok(site)
}

#[test]
fn two_hosts_attach_one_lan_without_a_loop_and_stand_in_for_each_other() -> Result<()> {
    for secret in [None, Some("words")] {
        scenario(|fabric| {
            let mut site = with_two_cards(fabric, secret)?;
            site.hosts[0].kill()?;
            site.launch_again(0)?;
            wait_one_copy(&site)?;
            ensure!(site.hosts[1].status()?["cards"][0]["state"] == "standby");

            site.hosts[0].expect(&["detach", "--card", "eth1"])?;
            wait_one_copy(&site)?;
            site.hosts[1].expect(&["reset"])?;
            ensure!(ports(&site) == 0, "a card is still a port");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn two_cards_that_get_their_link_at_the_same_moment_pass_no_frame_twice() -> Result<()> {
    scenario(|fabric| {
        let site = with_two_cards(fabric, None)?;
        // Cards with these addresses wait equally long before they claim a LAN.
        for (host, mac) in site.hosts.iter().zip(["02:00:00:00:00:9d", "02:00:00:00:01:00"]) {
            host.netns().ip(&format!("link set dev eth1 address {mac}"))?;
        }
        for host in &site.hosts[..2] {
            fabric.set_port(host, 1, "group 7")?;
        }
        let (heard, mut sent) = (Copies::start(site.container(2), 7401, None)?, 0_u32);
        let robot = site.outside.netns().run(|| Ok(UdpSocket::bind((ROBOT, 0))?))?;
        robot.set_broadcast(true)?;
        for _ in 0..3 {
            fabric.netns().ip("link set group 7 down")?;
            deadline::until_true("both cards leave", SOON, || Ok(ports(&site) == 0))?;
            fabric.netns().ip("link set group 7 up")?;
            let first = sent;
            deadline::until_true("ten broadcasts arrive", SOON, || {
                robot.send_to(&sent.to_be_bytes(), (Ipv4Addr::BROADCAST, 7401))?;
                sent += 1;
                Ok((first..sent).filter(|number| heard.of(&number.to_be_bytes()) > 0).count() >= 10)
            })?;
        }
        let most = (0..sent).map(|number| heard.of(&number.to_be_bytes())).max();
        ensure!(most == Some(1), "a broadcast arrived {most:?} times");
        Ok(())
    })
}

#[test]
fn a_cable_between_two_attached_lans_hides_no_container_and_one_card_leaves() -> Result<()> {
    for secret in [None, Some("words")] {
        scenario(|fabric| {
            let site = with_two_cards(fabric, secret)?;
            let pod = fabric.container("pod")?;
            let attachment = Attachment::new("pod", pod.netns()).arg("MAC", "02:00:00:00:07:07");
            let network = cni::network(&site.hosts[2], "1.0.0")?;
            let added = cni::runtime(fabric, &site.hosts[2])?.add(&network, &attachment)?.result;
            let address = host::first_address(added["ips"][0]["address"].as_str().unwrap_or_default())?;
            ensure!(frames::mac_of(pod.netns(), "eth0")? == CHOSEN);

            fabric.set_port(&site.hosts[0], 1, "nomaster")?;
            deadline::until_true("both cards are ports", SOON, || Ok(ports(&site) == 2))?;
            fabric.set_port(&site.hosts[0], 1, "master seg1")?;
            let took = deadline::until_true("one card leaves", 3 * SOON, || Ok(ports(&site) == 1))?;
            println!("one card left after {took:?}");
            wait_one_copy(&site)?;

            // A loop brings the frames of containers back like this one.
            for at in 0..2 {
                wait_reaches(site.container(at).netns(), address, SOON)?;
            }
            frames::send_frame(
                site.outside.netns(),
                "eth1",
                &frames::frame(frames::BROADCAST, CHOSEN, b"back"),
            )?;
            for host in &site.hosts[..2] {
                let wrong = |entry: &String| entry.contains("02:00:00:00:07:07") && entry.contains("eth1");
                ensure!(
                    !kernel::forwarding(host.netns())?.iter().any(wrong),
                    "the pod seems to be in the LAN"
                );
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Runs a program of the guide in a namespace, and waits until it has printed these words.
fn finds(fabric: &Fabric, netns: &Netns, line: &str, words: Option<&str>) -> Result<Process> {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec stdbuf -oL {line}")]);
    let log = fabric.home().join(format!("{}-{}.log", netns.name(), line.len()));
    let process = Process::start(netns, shell, &log)?;
    if let Some(words) = words {
        deadline::until_true(line, 3 * SOON, || Ok(std::fs::read_to_string(&log)?.contains(words)))?;
    }
    Ok(process)
}

#[test]
fn mdns_and_dds_find_a_machine_in_the_lan_from_a_container_on_another_host() -> Result<()> {
    scenario(|fabric| {
        let site = with_robot(fabric, Some("words"))?;
        attach_card(&site, 0)?;
        let (robot, container) = (site.outside.netns(), site.container(2).netns());
        let _publisher = finds(fabric, robot, "ddsperf -D 60 pub 10Hz size 100", None)?;
        finds(fabric, container, "ddsperf -D 60 sub", Some(" size 100 total"))?;

        let system = System::boot(fabric, &site.outside)?;
        system.run(
            "hostname robot; echo avahi:x:0:0::/:/bin/false >> /etc/passwd; echo avahi:x:0: >> /etc/group",
        )?;
        system
            .run("sed -i s/^publish-workstation=no/publish-workstation=yes/ /etc/avahi/avahi-daemon.conf")?;
        let _avahi = system.start("avahi-daemon --no-drop-root --no-chroot --no-rlimits")?;
        finds(fabric, container, "mdns-scan", Some("robot [")).map(drop)
    })
}

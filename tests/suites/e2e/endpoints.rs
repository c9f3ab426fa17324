//! Endpoint location in a mesh of fastpath, sleeve and relays: a flooded frame arrives everywhere
//! exactly once, and both moved containers and addresses that no router allocated are reachable.
//!
//! ```text
//!        ca, da
//!          │
//!          a                   a─b: fastpath
//!        ╱   ╲                 a─c: sleeve, or fastpath
//!   cb─ b ╌╳╌ c ─cc            b─c: the cable is cut, so their frames are relayed by a
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::frames::{self, BROADCAST};
use weft_tests::host::{DATAPATH_LIMIT, wait_all_on};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, kernel, scenario};

const VXLAN: u16 = 6784;
/// How soon a container must be reached where it has moved.
const MOVED: Duration = Duration::from_secs(1);

struct Mesh {
    a: Host,
    b: Host,
    c: Host,
    /// Two containers on a, and one each on b and c.
    containers: Vec<Container>,
}

/// What keeps a and c from fastpath.
#[derive(Clone, Copy)]
pub(crate) enum Third {
    /// Nothing.
    Fast,
    /// VXLAN is blocked between them.
    Blocked,
    /// c has fastpath disabled.
    Unwilling,
}

fn mesh(fabric: &Fabric, third: Third) -> Result<Mesh> {
    let (mut a, mut b, mut c) = (fabric.host("a")?, fabric.host("b")?, fabric.host("c")?);
    fabric.cut(&b, &c)?;
    if let Third::Blocked = third {
        fabric.block_udp_one_way(&a, &c, VXLAN)?;
        fabric.block_udp_one_way(&c, &a, VXLAN)?;
    }
    let peer = a.address().to_string();
    a.launch(&["--no-discovery"])?;
    b.launch(&["--no-discovery", &peer])?;
    match third {
        Third::Fast | Third::Blocked => c.launch(&["--no-discovery", &peer])?,
        Third::Unwilling => c.launch(&["--no-discovery", "--no-fastpath", &peer])?,
    }
    for host in [&mut a, &mut b, &mut c] {
        host.wait_ready()?;
    }
    a.wait_reaches(&["b", "c"], DATAPATH_LIMIT)?;
    b.wait_reaches(&["a", "c"], DATAPATH_LIMIT)?;
    c.wait_reaches(&["a", "b"], DATAPATH_LIMIT)?;
    let datapath = if let Third::Fast = third {
        "fastpath"
    } else {
        "sleeve"
    };
    for (host, peer, datapath) in [
        (&a, &b, "fastpath"),
        (&b, &a, "fastpath"),
        (&a, &c, datapath),
        (&c, &a, datapath),
    ] {
        host.wait_datapath(peer, datapath, DATAPATH_LIMIT)?;
    }
    let mut containers = Vec::new();
    for (host, name) in [(&a, "ca"), (&a, "da"), (&b, "cb"), (&c, "cc")] {
        let mut container = fabric.container(name)?;
        // The frames made by hand are neither IP nor ARP.
        host.attach_with(&mut container, &["--no-spoof-check"])?;
        containers.push(container);
    }
    for from in &containers {
        for to in containers
            .iter()
            .filter(|to| to.address() != from.address())
        {
            wait_reaches(from.netns(), to.address(), Duration::from_secs(5))
                .with_context(|| format!("{} → {}", from.name(), to.name()))?;
        }
    }
    Ok(Mesh {
        a,
        b,
        c,
        containers,
    })
}

/// Broadcast, multicast and unknown unicast.
const KINDS: [(&str, [u8; 6]); 3] = [
    ("broadcast", BROADCAST),
    ("multicast", [0x01, 0x00, 0x5e, 0x01, 0x02, 0x03]),
    ("unknown unicast", [0x02, 0x00, 0xde, 0xad, 0xbe, 0xef]),
];

pub(crate) fn floods_once(fabric: &Fabric, third: Third) -> Result<()> {
    let mesh = mesh(fabric, third)?;
    let sniffers: Vec<Sniffer> = mesh
        .containers
        .iter()
        .map(|container| Sniffer::start(container.netns(), b""))
        .collect::<Result<_>>()?;
    let payload =
        |kind: &str, round: usize, from: &Container| format!("{kind} {round} of {}", from.name());
    for round in 0..5 {
        for from in &mesh.containers {
            let own = frames::mac(&own_mac(from)?)?;
            for (kind, to) in KINDS {
                let frame = frames::frame(to, own, payload(kind, round, from).as_bytes());
                frames::send_frame(from.netns(), "eth0", &frame)?;
            }
        }
        deadline::pause(Duration::from_millis(100));
    }
    deadline::pause(Duration::from_secs(1));
    let mut wrong = BTreeMap::new();
    for (sniffer, at) in sniffers.into_iter().zip(&mesh.containers) {
        let seen = sniffer.finish()?;
        for from in mesh
            .containers
            .iter()
            .filter(|from| from.name() != at.name())
        {
            for (kind, _) in KINDS {
                for round in 0..5 {
                    let payload = payload(kind, round, from);
                    let copies = seen.handmade.get(payload.as_bytes()).copied().unwrap_or(0);
                    if copies != 1 {
                        wrong.insert(format!("{payload} at {}", at.name()), copies);
                    }
                }
            }
        }
    }
    ensure!(wrong.is_empty(), "not exactly one copy: {wrong:#?}");
    Ok(())
}

fn own_mac(container: &Container) -> Result<String> {
    let shown = container.netns().ip("-o link show dev eth0")?;
    let mut words = shown
        .split_whitespace()
        .skip_while(|word| *word != "link/ether");
    words
        .nth(1)
        .map(str::to_owned)
        .with_context(|| format!("no address: {shown}"))
}

#[test]
fn a_container_that_moves_between_datapaths_is_reached_within_a_second_from_everywhere()
-> Result<()> {
    moves(Third::Blocked)
}

#[test]
fn a_container_that_moves_beyond_a_relay_is_reached_within_a_second_from_everywhere() -> Result<()>
{
    moves(Third::Fast)
}

fn moves(third: Third) -> Result<()> {
    scenario(|fabric| {
        let mesh = mesh(fabric, third)?;
        let mut mover = fabric.container("mover")?;
        let address = mesh.b.attach(&mut mover)?;
        for from in &mesh.containers {
            wait_reaches(from.netns(), address, Duration::from_secs(5))?;
        }
        for (old, new) in [(&mesh.b, &mesh.c), (&mesh.c, &mesh.a), (&mesh.a, &mesh.b)] {
            let direction = format!("from {} to {}", old.name(), new.name());
            let beat = Duration::from_millis(10);
            let pulses: Vec<Pinger> = mesh
                .containers
                .iter()
                .map(|container| Pinger::start(container.netns(), address, beat))
                .collect::<Result<_>>()?;
            deadline::pause(Duration::from_millis(300));
            old.expect(&["detach", mover.netns().name()])?;
            let moved = new.attach_with(&mut mover, &["--address", &format!("{address}/12")])?;
            ensure!(moved == address, "{direction}: it got {moved}");
            let attached = deadline::now();
            deadline::pause(Duration::from_secs(2));
            for (pulse, from) in pulses.into_iter().zip(&mesh.containers) {
                let trail = pulse.finish()?.between(attached, deadline::now());
                let reached = trail.first_arrival();
                ensure!(
                    reached.is_some(),
                    "moved {direction}; reached from {} after {reached:?}: {trail}",
                    from.name()
                );
                ensure_in_time!(
                    reached.is_some_and(|after| after < MOVED),
                    "moved {direction}; reached from {} after {reached:?}: {trail}",
                    from.name()
                );
            }
        }
        Ok(())
    })
}

/// A virtual machine or nested container behind a container's port has its own MAC address, which
/// only the bridge learns.
#[test]
fn an_address_that_the_bridge_learns_behind_a_container_is_announced_to_every_host() -> Result<()> {
    const MAC: &str = "02:00:5e:10:00:07";
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        weft_tests::host::mesh(&mut hosts, &[])?;
        wait_all_on(&hosts, "fastpath")?;
        let mut containers = [fabric.container("c1")?, fabric.container("c2")?];
        for (host, container) in hosts.iter().zip(&mut containers) {
            host.attach_with(container, &["--no-spoof-check"])?;
        }
        let mut inner = fabric.container("inner")?;
        let outer = containers[0].netns();
        outer.ip(&format!(
            "link add link eth0 name inner0 netns {} address {MAC} type macvlan mode bridge",
            inner.netns().name()
        ))?;
        inner.set_address(hosts[0].allocated("inner")?);
        inner.netns().ip("link set dev inner0 name eth0 up")?;
        inner
            .netns()
            .ip(&format!("addr add {}/12 dev eth0", inner.address()))?;
        wait_reaches(
            inner.netns(),
            containers[1].address(),
            Duration::from_secs(5),
        )?;
        let announced = || {
            let entries = kernel::forwarding(hosts[1].netns())?;
            Ok(entries
                .iter()
                .any(|entry| entry.starts_with(MAC) && entry.contains("dst 10.99.0.1")))
        };
        deadline::until_true(
            "the other host knows where it is",
            Duration::from_secs(5),
            announced,
        )?;
        wait_reaches(
            containers[1].netns(),
            inner.address(),
            Duration::from_secs(5),
        )
        .map(drop)
    })
}

#[test]
fn an_address_on_two_hosts_stays_with_the_first_also_without_ipam() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        weft_tests::host::mesh(&mut hosts, &["--range", "none"])?;
        let mut twins = [fabric.container("one")?, fabric.container("other")?];
        for (host, twin) in hosts.iter().zip(&mut twins) {
            host.attach_with(twin, &["--address", "192.168.50.1/24"])?;
        }
        for (host, state) in hosts.iter().zip(["ok", "conflict"]) {
            host.wait_status("the duplicate is settled", DATAPATH_LIMIT, |status| {
                status["ipam"]["duplicates"][0]["winner"] == "host1"
                    && status["attachments"][0]["state"] == state
            })?;
        }
        // This completes a move in which the new container started before the old one ended.
        hosts[0].expect(&["detach", twins[0].netns().name()])?;
        let mut client = fabric.container("client")?;
        hosts[0].attach_with(&mut client, &["--address", "192.168.50.2/24"])?;
        wait_reaches(client.netns(), twins[1].address(), DATAPATH_LIMIT).map(drop)
    })
}

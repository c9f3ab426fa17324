//! What the cache must not take from a host: its shapers, its captures, and its conntrack entries.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use weft_testbed::deadline;

use crate::world::{Connection, LIMIT, SERVICE, World, address, has_tcx, sh};

/// Returns a world in which the packets of a connection to the service hit on both hosts.
fn busy_world() -> Result<(World, Connection)> {
    let mut world = World::new()?;
    world.start_caches()?;
    let connection = world.connect(SERVICE[0].parse()?, 1)?;
    wait_for_hits(&world, &connection, [2, 2])?;
    Ok((world, connection))
}

/// Waits until as many of the connection's two directions hit on each host.
fn wait_for_hits(world: &World, connection: &Connection, directions: [u64; 2]) -> Result<()> {
    deadline::until_true(&format!("{directions:?} directions hit"), LIMIT, || {
        let before = world.hits();
        connection.chat()?;
        let after = world.hits();
        Ok([0, 1].map(|host| (after[host] - before[host] + 25) / 50) == directions)
    })?;
    Ok(())
}

#[test]
fn no_hit_skips_a_filter_a_qdisc_or_a_capture() -> Result<()> {
    let (world, connection) = busy_world()?;
    let host = &world.hosts[0];
    let filter = |device| {
        format!("tc filter add dev {device} ingress protocol all priority 1 u32 match u32 0 0")
    };
    let tunnelled = || world.caches().next().map(|one| one.counters());

    sh(host, &filter("port0"))?;
    wait_for_hits(&world, &connection, [0, 2])?;
    sh(host, "tc filter delete dev port0 ingress priority 1")?;
    wait_for_hits(&world, &connection, [2, 2])?;
    sh(host, "ip link set br0 promisc on")?;
    wait_for_hits(&world, &connection, [0, 2])?;
    sh(host, "ip link set br0 promisc off")?;
    wait_for_hits(&world, &connection, [2, 2])?;

    for (command, is_sent_past) in [
        (
            format!("tc qdisc add dev eth0 ingress; {}", filter("eth0")),
            has_tcx(),
        ),
        ("ip link set vx promisc on".to_owned(), false),
        ("ip link set vx promisc off".to_owned(), has_tcx()),
        ("tc qdisc add dev vx root pfifo limit 99".to_owned(), false),
    ] {
        sh(host, &command)?;
        deadline::until_true(&command, LIMIT, || {
            let before = tunnelled().context("no cache")?;
            connection.chat()?;
            let after = tunnelled().context("no cache")?;
            Ok(after.hits > before.hits + 75
                && after.received == before.received
                && (after.sent != before.sent) == is_sent_past)
        })?;
    }
    Ok(())
}

#[test]
fn a_flow_hits_although_rps_steers_it_to_another_cpu_behind_the_nic() -> Result<()> {
    let mut world = World::new()?;
    world.start_caches()?;
    let has_second = std::thread::available_parallelism()?.get() > 1;
    let own = sched_getcpu()?;
    let mut cpus = CpuSet::new();
    cpus.set(own)?;
    sched_setaffinity(Pid::from_raw(0), &cpus)?;

    let mask = if own == 0 && has_second { 2 } else { 1 };
    for host in &world.hosts {
        let steer = format!("echo {mask} >/sys/class/net/vx/queues/rx-0/rps_cpus");
        sh(
            host,
            &format!("unshare --mount sh -ec 'mount -t sysfs sysfs /sys; {steer}'"),
        )?;
    }
    let connection = world.connect(SERVICE[0].parse()?, 1)?;
    wait_for_hits(&world, &connection, [2, 2])
}

#[test]
fn an_idle_connection_keeps_its_conntrack_entry_for_days_and_ends_in_order() -> Result<()> {
    let (world, connection) = busy_world()?;
    deadline::until_true("the leases end", LIMIT, || {
        Ok(world.caches().all(|cache| cache.entries() == 0))
    })?;
    for _ in 0..2 {
        for host in &world.hosts {
            let entry = sh(host, "conntrack -L -p tcp")?;
            let seconds = entry.split_whitespace().nth(2).context("no entry")?;
            ensure!(seconds.parse::<u32>()? > 400_000, "{entry}");
        }
        // Conntrack cannot follow this any more, and must not take it for unacknowledged.
        connection.echo(b"later")?;
    }

    wait_for_hits(&world, &connection, [2, 2])?;
    let [client, server] = &connection.0;
    for (from, mut to) in [(client, server), (server, client)] {
        from.shutdown(Shutdown::Write)?;
        ensure!(to.read(&mut [0])? == 0);
    }
    for host in &world.hosts {
        deadline::until_true("conntrack has seen the end", LIMIT, || {
            Ok(sh(host, "conntrack -L -p tcp")?.contains("TIME_WAIT"))
        })?;
        let rules = sh(host, "nft list chain inet t forward")?;
        ensure!(rules.contains("invalid counter packets 0 "), "{rules}");
    }
    Ok(())
}

#[test]
fn a_new_connection_with_the_ports_of_an_old_one_reaches_its_own_backend() -> Result<()> {
    let (world, old) = busy_world()?;
    let [client, server] = old.0;
    let ports = [client.local_addr()?.port(), server.local_addr()?.port()];
    let listener =
        world.containers[2].run(|| Ok(std::net::TcpListener::bind(("::", ports[1]))?))?;
    let backend = address(2, false);
    let setting = "/proc/sys/net/ipv4/ip_local_port_range";
    sh(
        &world.containers[0],
        &format!("echo {0} {0} >{setting}", ports[0]),
    )?;
    let rule = format!("ip daddr {} dnat ip to {backend}", SERVICE[0]);
    sh(
        &world.hosts[0],
        &format!("nft insert rule inet t service {rule}"),
    )?;

    // With unread bytes, a close is a reset. That frees the port at once.
    let old = Connection([client, server]);
    wait_for_hits(&world, &old, [2, 2])?;
    let [client, mut server] = old.0;
    server.write_all(b"unread")?;
    client.peek(&mut [0])?;
    drop(client);
    let service = SocketAddr::new(SERVICE[0].parse()?, ports[1]);
    let client = world.containers[0].run(|| Ok(std::net::TcpStream::connect(service)?))?;
    listener.set_nonblocking(true)?;
    let server = deadline::until("it is accepted", LIMIT, || Ok(listener.accept().ok()))?
        .0
        .0;
    server.set_read_timeout(Some(Duration::from_secs(10)))?;
    Connection([client, server]).chat()
}

#[test]
fn busy_connections_keep_their_nat_while_their_conntrack_entries_are_replaced() -> Result<()> {
    let (world, first) = busy_world()?;
    let mut connections = vec![first];
    for service in SERVICE.repeat(2) {
        connections.push(world.connect(service.parse()?, 1)?);
    }
    deadline::until_true("all are admitted", LIMIT, || {
        connections.iter().try_for_each(Connection::chat)?;
        Ok(world
            .caches()
            .all(|cache| cache.entries() == 2 * connections.len()))
    })?;
    // A packet without an entry would reach a container that has no such connection.
    let other = format!("ip daddr {} dnat ip to {}", SERVICE[0], address(2, false));
    sh(
        &world.hosts[0],
        &format!("nft insert rule inet t service {other}"),
    )?;
    let pinned = || sh(&world.hosts[0], "conntrack -L -p tcp -u FIXED_TIMEOUT");
    ensure!(pinned()?.contains(SERVICE[0]));
    for cache in world.caches() {
        cache.restrain(Some("a test".to_owned()), false);
    }

    std::thread::scope(|scope| {
        let talk = |connection: &Connection| {
            while world.caches().any(|cache| cache.entries() > 0) {
                connection.chat()?;
            }
            connection.chat()
        };
        let threads = connections
            .iter()
            .map(|connection| scope.spawn(move || talk(connection)));
        let mut threads = Vec::from_iter(threads).into_iter();
        threads.try_for_each(|thread| thread.join().expect("it does not panic"))
    })?;
    deadline::until_true("the entries are new", LIMIT, || {
        connections.iter().try_for_each(Connection::chat)?;
        Ok(pinned()?.is_empty())
    })?;
    Ok(())
}

#[test]
fn a_flow_without_replies_is_not_admitted_while_a_firewall_limits_new_ones() -> Result<()> {
    let mut world = World::new()?;
    world.start_caches()?;
    world.caches().for_each(|cache| cache.restrain(None, true));
    let bind = |container: usize, port| {
        world.containers[container].run(|| Ok(std::net::UdpSocket::bind(("0.0.0.0", port))?))
    };
    let client = bind(0, 7000)?;
    let server = bind(1, 5000)?;
    let entries = || -> Result<usize> {
        for _ in 0..200 {
            client.send_to(b"hello", (address(1, false), 5000))?;
        }
        Ok(world.caches().map(weft_cache::Cache::entries).sum())
    };
    deadline::throughout("none hits", Duration::from_secs(1), || Ok(entries()? == 0))?;
    server.send_to(b"reply", (address(0, false), 7000))?;
    deadline::until_true("it is admitted", LIMIT, || Ok(entries()? == 2)).map(drop)
}

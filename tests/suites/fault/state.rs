//! Faults of the disk under a real router: B8 and B9 of the catalogue (`tests/faults.md`).

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_tests::disk::Disk;
use weft_tests::host::{leases, mesh, wait_all_on};
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

const BEAT: Duration = Duration::from_millis(10);
/// The time limit for a router to recover after its disk does.
const RECOVERY: Duration = Duration::from_secs(5);
/// The id used for an allocation that must fail.
const REFUSED: &str = "asked-for-in-vain";

/// Checks that the router acknowledges no allocation that it could not persist.
fn nothing_is_acknowledged(host: &Host, container: &Container) -> Result<()> {
    let used = host.status()?["ipam"]["used"].clone();
    let attached = host.weft(&["attach", container.netns().name()])?;
    ensure!(
        attached.code != 0,
        "attached without a disk: {}",
        attached.stdout
    );
    ensure!(
        attached.stderr.contains(".new: "),
        "the refusal does not name the file: {}",
        attached.stderr
    );
    ensure!(
        container.netns().ip("link show dev eth0").is_err(),
        "an interface came of a refused attach"
    );
    let now = host.status()?["ipam"]["used"].clone();
    ensure!(
        now == used,
        "{used} addresses in use before a refused attach, {now} after it"
    );
    let allocated = host.allocate(REFUSED)?;
    ensure!(
        allocated.code != 0,
        "allocated without a disk: {}",
        allocated.stdout
    );
    let now = host.status()?["ipam"]["used"].clone();
    ensure!(
        now == used,
        "{used} addresses in use before a refused allocation, {now} after it"
    );
    Ok(())
}

/// Makes a disk fail and recover under running traffic.
fn broken(fabric: &Fabric, arguments: &[&str], datapath: &str) -> Result<()> {
    let mut hosts = fabric.hosts(2)?;
    let disk = Disk::mount(&hosts[0].state_dir(), 64)?;
    mesh(&mut hosts, arguments)?;
    wait_all_on(&hosts, datapath)?;
    let mut containers = (0..4)
        .map(|n| fabric.container(&format!("c{n}")))
        .collect::<Result<Vec<_>>>()?;
    hosts[0].attach(&mut containers[0])?;
    hosts[1].attach(&mut containers[1])?;
    wait_reaches(
        containers[0].netns(),
        containers[1].address(),
        Duration::from_secs(5),
    )?;
    let traffic = Pinger::start(containers[0].netns(), containers[1].address(), BEAT)?;

    for (number, round) in ["full", "read-only"].into_iter().enumerate() {
        if round == "full" {
            disk.fill()?
        } else {
            disk.read_only(true)?
        }
        nothing_is_acknowledged(&hosts[0], &containers[2 + number])?;
        // Longer than the router waits before it tries to write again.
        deadline::pause(Duration::from_secs(2));
        nothing_is_acknowledged(&hosts[0], &containers[2 + number])?;
        if round == "full" {
            disk.free()?
        } else {
            disk.read_only(false)?
        }
        let (host, late) = (&hosts[0], &mut containers[2 + number]);
        let (_, took) =
            deadline::until("it works again", RECOVERY, || host.attach(late).map(Some))?;
        println!("{datapath} {round}: works again after {took:.0?}");
        // The allocation that failed now succeeds, and can be released.
        host.allocated(REFUSED)?;
        host.expect(&["ipam", "release", "--id", REFUSED])?;
    }
    let trail = traffic.finish()?;
    println!("{datapath}: {trail}");
    ensure!(
        trail.lost() == 0 && trail.doubled() == 0,
        "traffic: {trail}"
    );

    // Whatever was acknowledged is on the disk, and nothing else is.
    let attached: Vec<Ipv4Addr> = [0, 2, 3].map(|n| containers[n].address()).to_vec();
    let peer = hosts[1].address().to_string();
    hosts[0].kill()?;
    hosts[0].launch(&[arguments, &[&peer]].concat())?;
    hosts[0].wait_ready()?;
    ensure!(
        leases(&hosts[0].status()?) == Some(attached.len()),
        "{:#}",
        hosts[0].status()?["ipam"]
    );
    for (container, address) in [0, 2, 3].into_iter().zip(attached) {
        ensure!(
            hosts[0].attach(&mut containers[container])? == address,
            "{address} was forgotten"
        );
    }
    hosts[0].kill()?;
    drop(disk);
    Ok(())
}

#[test]
fn with_an_unwritable_disk_nothing_is_acknowledged_and_fastpath_goes_on() -> Result<()> {
    scenario(|fabric| broken(fabric, &[], "fastpath"))
}

#[test]
fn with_an_unwritable_disk_nothing_is_acknowledged_and_sleeve_goes_on() -> Result<()> {
    scenario(|fabric| broken(fabric, &["--no-fastpath"], "sleeve"))
}

/// One kind of damage to a state file.
type Damage = fn(&mut Vec<u8>);

/// Kinds of damage to the newest generation, each with a word that the log must contain.
fn damages() -> Vec<(&'static str, Damage, &'static str)> {
    vec![
        ("empty", |state| state.clear(), "empty"),
        (
            "with a bit flipped in its head",
            |state| state[21] ^= 0x10,
            "damaged",
        ),
        (
            "with a bit flipped in its middle",
            |state| {
                let middle = state.len() / 2;
                state[middle] ^= 0x01;
            },
            "checksum",
        ),
        (
            "as long as it was, but zeros",
            |state| state.fill(0),
            "not a Weft state file",
        ),
        ("doubled", |state| state.extend_from_within(..), "too long"),
    ]
}

#[test]
fn a_broken_state_of_any_kind_costs_no_running_container_its_address() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&[])?;
        host.wait_ready()?;
        let mut running = Vec::new();
        for (round, (what, damage, word)) in damages().into_iter().enumerate() {
            // The latest container is in the newest generation only.
            let mut container = fabric.container(&format!("running{round}"))?;
            host.attach(&mut container)?;
            running.push(container);
            host.kill()?;
            let path = host.state_dir().join("state");
            let mut state = std::fs::read(&path)?;
            damage(&mut state);
            std::fs::write(&path, state)?;
            let said = host.log()?.len();
            host.launch(&[])?;
            host.found()
                .with_context(|| format!("the state was {what}"))?;
            let log = host.log()?.split_off(said);
            ensure!(
                log.contains(word),
                "the state was {what}, the log does not say {word:?}: {log}"
            );

            let mut fresh = fabric.container("fresh")?;
            let given = host.attach(&mut fresh)?;
            for container in &mut running {
                let address = container.address();
                ensure!(
                    given != address,
                    "the state was {what}: {address} was given twice"
                );
                let kernel = container.addresses_in_kernel()?;
                ensure!(
                    kernel
                        .iter()
                        .any(|one| one.starts_with(&format!("{address}/"))),
                    "{kernel:?}"
                );
                let again = host.attach(container)?;
                ensure!(
                    again == address,
                    "the state was {what}: {address} became {again}"
                );
            }
            let Some(oldest) = running.first() else {
                bail!("no container")
            };
            wait_reaches(fresh.netns(), oldest.address(), Duration::from_secs(3)).context(what)?;
            host.expect(&["detach", fresh.netns().name()])?;
        }
        let status = host.status()?;
        ensure!(
            leases(&status) == Some(running.len()),
            "{:#}",
            status["ipam"]
        );
        Ok(())
    })
}

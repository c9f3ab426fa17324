//! A router that lacks a capability or hits a resource limit: E2 in `tests/faults.md`.
//!
//! The router is started through `setpriv` to drop capabilities, and through `prlimit` to set
//! limits.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::attack::Slowloris;
use weft_tests::host::{attach_each, mesh, settle, wait_all_on};
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Fabric, Host, deadline, kernel, scenario};

const BEAT: Duration = Duration::from_millis(20);
const MESH: u16 = 6783;
/// The time limit for a launch to succeed or fail.
const PROMPT: Duration = Duration::from_secs(10);
/// The router's file descriptor limit, and the attackers' connections. These come from six
/// addresses, to defeat the per-address limit. At rest, the router holds about 90 descriptors.
const DESCRIPTORS: usize = 120;
const STRANGERS: usize = 6;
const EACH: usize = 40;

/// The result of a launch.
#[derive(Debug, PartialEq, Eq)]
enum Came {
    /// The router is running.
    Ready,
    /// The router has exited, with this code and this final output.
    Ended(i32, String),
}

/// Launches a router with this command line, and waits until it serves or exits.
fn launched(host: &mut Host, under: &[&str], arguments: &[&str]) -> Result<Came> {
    host.set_under(under);
    // A backtrace needs memory, too.
    host.set_environment("RUST_BACKTRACE", "0");
    let said = host.log().map_or(0, |log| log.len());
    host.launch(arguments)?;
    let (came, _) = deadline::until("it is ready, or has ended", PROMPT, || {
        if let Some(code) = host.process()?.ended()? {
            return Ok(Some(Came::Ended(code, host.log()?.split_off(said))));
        }
        Ok((host.status()?["ready"] == true).then_some(Came::Ready))
    })?;
    Ok(came)
}

#[test]
fn a_router_without_a_capability_refuses_names_it_and_leaves_nothing_behind() -> Result<()> {
    for (capability, arguments) in [
        ("net_admin", &[][..]),
        ("net_admin", &["--no-fastpath"]),
        ("net_admin", &["--no-sleeve"]),
        ("net_raw", &[]),
        ("net_raw", &["--no-fastpath"]),
        ("net_raw", &["--capture", "pcap"]),
        ("net_raw", &["--capture", "vnet"]),
    ] {
        scenario(|fabric| {
            let mut host = fabric.host("host1")?;
            let taken = format!("-{capability}");
            let came = launched(
                &mut host,
                &["setpriv", "--bounding-set", &taken, "--inh-caps", &taken],
                arguments,
            )?;
            let Came::Ended(1, words) = &came else {
                anyhow::bail!("without {capability} {arguments:?}: {came:?}")
            };
            let last = words.lines().last().unwrap_or_default();
            println!("without {capability} {arguments:?}: {last}");
            let name = format!("CAP_{}", capability.to_uppercase());
            ensure!(
                last.starts_with("weft: ") && last.contains(&name),
                "its last words: {last}"
            );
            ensure!(!words.contains("panicked"), "{words}");
            let links = kernel::links(host.netns())?;
            ensure!(
                !links.keys().any(|name| name.starts_with("weft")),
                "left behind: {links:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_router_that_cannot_prove_fastpath_and_has_no_sleeve_uses_it_unproven_and_says_why()
-> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts[0].set_under(&[
            "setpriv",
            "--bounding-set",
            "-net_raw",
            "--inh-caps",
            "-net_raw",
        ]);
        mesh(&mut hosts, &["--no-sleeve"])?;
        let containers = attach_each(fabric, &hosts)?;
        let mut beside = fabric.container("d1")?;
        hosts[0].attach(&mut beside)?;
        wait_reaches(
            beside.netns(),
            containers[0].address(),
            Duration::from_secs(5),
        )?;
        let why = "CAP_NET_RAW is needed";
        deadline::until_true("its log says so", PROMPT, || {
            Ok(hosts[0].log()?.contains(why))
        })?;
        let said = hosts[0]
            .log()?
            .lines()
            .filter(|line| line.contains(why))
            .count();
        let status =
            hosts[0].wait_status("no datapath that is known to work", PROMPT, |status| {
                let one = weft_tests::host::connection(status, "host2");
                one.is_some_and(|one| one["datapath"].is_null() && one["reason"].is_string())
            })?;
        let reason = &status["connections"][0]["reason"];
        println!("without net_raw and sleeve: said {said} times; the status: {reason}");
        ensure!(said == 1, "said {said} times");
        // VXLAN nearly always works, and there is nothing else to try.
        wait_reaches(
            containers[0].netns(),
            containers[1].address(),
            Duration::from_secs(5),
        )
        .map(drop)
    })
}

#[test]
fn a_router_with_too_little_memory_ends_at_once_and_says_so_or_serves() -> Result<()> {
    let mut served = Vec::new();
    let mut ended = Vec::new();
    for (kind, kilobytes) in [
        ("data", 32 << 10),
        ("data", 8 << 10),
        ("data", 3_000),
        ("data", 2_200),
        ("data", 1_500),
        ("data", 700),
        ("as", 64 << 10),
        ("as", 24 << 10),
        ("as", 20 << 10),
        ("as", 18 << 10),
    ] {
        scenario(|fabric| {
            let mut host = fabric.host("host1")?;
            let limit = format!("--{kind}={}", kilobytes << 10);
            host.set_environment("WEFT_THREADS", "1");
            let mut came = launched(&mut host, &["prlimit", &limit], &[])?;
            if came == Came::Ready {
                let mut container = fabric.container("c1")?;
                if host.attach(&mut container).is_ok() {
                    served.push(limit);
                    return Ok(());
                }
                // The memory was enough to start, but not to keep running.
                came = Came::Ended(host.process()?.wait(PROMPT)?, host.log()?);
            }
            let Came::Ended(code, words) = came else {
                anyhow::bail!("{came:?}")
            };
            let last = words
                .lines()
                .rfind(|line| !line.starts_with("note: "))
                .unwrap_or_default();
            // If the dynamic loader fails, the router cannot print a message of its own.
            let silent = last.is_empty() && code != 139;
            ensure!(code != 0 && !silent, "with {limit}: exit {code}, {words}");
            // The standard library and tokio panic when they cannot allocate a new thread.
            let refused_threads = words
                .matches("failed to allocate an alternative stack")
                .chain(words.matches("OS can't spawn worker thread"))
                .count();
            ensure!(
                words.matches("panicked").count() == refused_threads,
                "with {limit}: {words}"
            );
            ended.push(format!("{limit}: exit {code}: {last}"));
            Ok(())
        })?;
    }
    println!("served with {served:?}; ended: {ended:#?}");
    ensure!(
        served.contains(&format!("--data={}", 32 << 20)),
        "32 MB are not enough"
    );
    ensure!(
        !ended.is_empty(),
        "no limit was low enough: this test proves nothing"
    );
    Ok(())
}

/// Descriptors a router holds.
fn descriptors(host: &Host) -> Result<usize> {
    host.running()?.descriptors()
}

#[test]
fn a_router_with_few_descriptors_outlives_too_many_connections_and_keeps_its_neighbours()
-> Result<()> {
    scenario(|fabric: &Fabric| {
        let strangers = (1..=STRANGERS)
            .map(|n| fabric.host(&format!("stranger{n}")))
            .collect::<Result<Vec<_>>>()?;
        let mut hosts = fabric.hosts(3)?;
        hosts[0].set_under(&["prlimit", &format!("--nofile={DESCRIPTORS}")]);
        hosts[0].set_environment("WEFT_THREADS", "1"); // each thread has sockets of its own
        mesh(&mut hosts[..2], &["--init", "consensus=2"])?;
        let containers = attach_each(fabric, &hosts[..2])?;
        wait_all_on(&hosts[..2], "fastpath")?;
        wait_reaches(
            containers[0].netns(),
            containers[1].address(),
            Duration::from_secs(5),
        )?;
        let held = descriptors(&hosts[0])?;
        let traffic = Pinger::start(containers[0].netns(), containers[1].address(), BEAT)?;

        let spent = hosts[0].running()?.cpu_time()?;
        let mesh_port = (hosts[0].address(), MESH).into();
        let crowds = strangers
            .iter()
            .map(|it| Slowloris::start(it.netns(), mesh_port, EACH))
            .collect::<Result<Vec<_>>>()?;
        let mut most = 0;
        deadline::throughout("the neighbour is there", Duration::from_secs(6), || {
            most = most.max(descriptors(&hosts[0])?);
            Ok(true)
        })?;
        let spent = hosts[0].running()?.cpu_time()?.saturating_sub(spent);
        let asked = deadline::now();
        hosts[0].wait_reaches(&["host2"], PROMPT)?;
        let answered = asked.elapsed();
        let asked = deadline::now();
        let mut late = fabric.container("late")?;
        deadline::until("a container is attached", PROMPT, || {
            match hosts[0].attach(&mut late) {
                Err(error) if error.to_string().contains("exit 4") => Ok(None), // try again
                attached => attached.map(Some),
            }
        })?;
        let attached = asked.elapsed();
        let tolls = crowds
            .into_iter()
            .map(Slowloris::finish)
            .collect::<Result<Vec<_>>>()?;
        let opened: u64 = tolls.iter().map(|toll| toll.opened).sum();

        let peer = hosts[0].address().to_string();
        hosts[2].launch(&[&peer])?;
        settle(&mut hosts)?;
        let traffic = traffic.finish()?;
        println!(
            "{DESCRIPTORS} descriptors, {held} held before, {most} at most; {opened} \
             connections of strangers; {spent:.2?} of CPU time in 6 s; status after \
             {answered:.1?}, a container after {attached:.1?}; {traffic}"
        );
        ensure!(
            opened > DESCRIPTORS as u64,
            "only {opened} connections: this test proves nothing"
        );
        ensure!(
            spent < Duration::from_secs(3),
            "it busy-looped: {spent:?} of CPU time in 6 s"
        );
        ensure!(
            traffic.lost() == 0 && traffic.doubled() == 0,
            "to its neighbour: {traffic}"
        );
        deadline::until(
            "what strangers opened is closed",
            Duration::from_secs(10),
            || {
                let now = descriptors(&hosts[0])?;
                // One more peer and one more container.
                ensure!(now <= held + 8, "{now} descriptors, {held} before");
                Ok(Some(()))
            },
        )
        .map(drop)
    })
}

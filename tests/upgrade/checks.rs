//! What must hold after every step, whichever build each host runs.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::resume_unwind;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_tests::traffic::{pattern, reaches, tcp_round_trip, udp_round_trip, wait_reaches};
use weft_tests::{Container, Host, deadline, dns};

use crate::SOON;
use crate::cluster::{Cluster, EAST1, EAST2, Member, VIP, WEST1};

/// Enough bytes for full-sized packets, which sleeve fragments between sites.
const TRANSFER: usize = 20_000;
/// The size of a datagram that its sender must fragment.
const DATAGRAM: usize = 3_000;

/// Checks datapaths, names, the policy, the VIP, and the status as both builds' clients print it.
pub(crate) fn all(cluster: &Cluster<'_>) -> Result<()> {
    for (one, other, datapath) in [
        (EAST1, EAST2, cluster.datapath_in_east),
        (EAST1, WEST1, "sleeve"),
    ] {
        cluster.hosts[one].wait_datapath(&cluster.hosts[other], datapath, SOON)?;
        cluster.hosts[other].wait_datapath(&cluster.hosts[one], datapath, SOON)?;
    }
    for (from, to) in cluster.pairs() {
        wait_resolves(&from.client, &to.web)?;
        wait_admitted(&from.client, &to.web)?;
    }
    wait_denied(cluster, &cluster.members[EAST2].stranger)?;
    // The VIP takes its backends in turn.
    for _ in &cluster.members {
        deadline::until_true("the VIP answers", SOON, || {
            Ok(tcp_round_trip(cluster.outside.netns(), VIP, b"hello")? == b"hello")
        })?;
    }
    for (host, member) in cluster.hosts.iter().zip(&cluster.members) {
        for build in [&member.builds.running, &member.builds.other] {
            let what = format!(
                "the client of {} shows no error on {}",
                build.name,
                host.name()
            );
            deadline::until(&what, SOON, || ensure_healthy(host, &build.weft).map(Some))?;
        }
    }
    Ok(())
}

fn ensure_healthy(host: &Host, weft: &Path) -> Result<()> {
    let printed = host
        .weft_from(weft, &["status", "-o", "json"])?
        .success("weft status")?;
    let status: Value = serde_json::from_str(&printed)?;
    let problems = status["problems"]
        .as_array()
        .context("the status has no list of problems")?;
    let is_harmless =
        |problem: &Value| problem["severity"] == "warning" && problem["code"] != "entry-unreadable";
    ensure!(problems.iter().all(is_harmless), "{:#}", status["problems"]);
    ensure!(
        status["policies"]["lagging"] == json!([]),
        "{:#}",
        status["policies"]
    );
    Ok(())
}

/// Waits until the name of `to` resolves to its address in `from`.
pub(crate) fn wait_resolves(from: &Container, to: &Container) -> Result<()> {
    let name = format!("{}.weft.internal", to.name());
    let resolves = || Ok(dns::resolve(from.netns(), &name)? == Some(to.address()));
    deadline::until_true(&format!("{} resolves {name}", from.name()), SOON, resolves).map(drop)
}

/// Waits until `from` gets its data back from the echo server of `web`.
pub(crate) fn wait_admitted(from: &Container, web: &Container) -> Result<()> {
    let what = format!("{} reaches {}", from.name(), web.name());
    wait_reaches(from.netns(), web.address(), SOON).context(what.clone())?;
    let sent = pattern(TRANSFER);
    deadline::until_true(&what, SOON, || {
        Ok(tcp_round_trip(from.netns(), web.address(), &sent)? == sent)
    })?;
    deadline::until_true(&format!("{what} with fragments"), SOON, || {
        udp_round_trip(from.netns(), web.address(), &sent[..DATAGRAM])
    })
    .map(drop)
}

/// Waits until every `web` denies `from`, although the client beside it answers.
pub(crate) fn wait_denied(cluster: &Cluster<'_>, from: &Container) -> Result<()> {
    let wait = |to: &Member| {
        wait_reaches(from.netns(), to.client.address(), SOON)?;
        let what = format!("{} denies {}", to.web.name(), from.name());
        deadline::until_true(&what, SOON, || {
            Ok(!reaches(from.netns(), to.web.address())?)
        })
        .map(drop)
    };
    // Each denial takes as long as a ping waits for its reply.
    std::thread::scope(|scope| {
        let threads: Vec<_> = cluster
            .members
            .iter()
            .map(|to| scope.spawn(move || wait(to)))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Returns, for each host, what no restart may change: its identity, its containers, the policies
/// and the VIP.
pub(crate) fn inventory(cluster: &Cluster<'_>) -> Result<Vec<Value>> {
    let of_host = |host: &Host| {
        let status = host.status()?;
        let entries: Value = serde_json::from_str(&host.expect(&["entries", "-o", "json"])?)?;
        let containers = select(
            &status["attachments"],
            &["id", "mac", "addresses", "names", "labels", "state"],
        )?;
        Ok(json!({
            "name": status["peer"]["name"],
            "cluster": status["cluster_id"],
            "addresses": status["ipam"]["used"],
            "containers": containers,
            "published": select(&status["published"], &["address", "port", "to"])?,
            "entries": select(&entries["entries"], &["name", "value", "author"])?,
        }))
    };
    cluster.hosts.iter().map(of_host).collect()
}

/// Returns these keys of each object in a list, in no particular order. A later build may add other
/// keys.
pub(crate) fn select(list: &Value, keys: &[&str]) -> Result<BTreeSet<String>> {
    let objects = list
        .as_array()
        .with_context(|| format!("not a list: {list}"))?;
    Ok(objects
        .iter()
        .map(|object| {
            keys.iter()
                .map(|key| format!("{key}={} ", object[key]))
                .collect()
        })
        .collect())
}

pub(crate) fn wait_inventory(cluster: &Cluster<'_>, before: &[Value]) -> Result<()> {
    wait_unchanged("the hosts have what they had", before, || {
        inventory(cluster)
    })
}

/// Returns the families and names of each host's nftables tables, and its `unreachable` routes.
/// Those lack their destinations, because a host may get another block of addresses meanwhile.
pub(crate) fn tables(cluster: &Cluster<'_>) -> Result<Vec<BTreeSet<String>>> {
    let of_host = |host: &Host| {
        let filters = host.netns().filters()?;
        let routes = host.netns().ip("route show table all type unreachable")?;
        let routes = routes.lines().filter_map(|line| line.splitn(3, ' ').nth(2));
        Ok(filters
            .lines()
            .filter(|line| line.starts_with("table "))
            .chain(routes)
            .map(str::to_owned)
            .collect())
    };
    cluster.hosts.iter().map(of_host).collect()
}

pub(crate) fn wait_tables(cluster: &Cluster<'_>, before: &[BTreeSet<String>]) -> Result<()> {
    wait_unchanged("the hosts have the tables that they had", before, || {
        tables(cluster)
    })
}

/// The baseline must not advise deleting an interface that this build's tc filters still use.
pub(crate) fn no_leftovers(cluster: &Cluster<'_>) -> Result<()> {
    for host in &cluster.hosts {
        let said = host.weft(&["doctor", "-o", "json"])?.stdout;
        ensure!(said.contains("leftovers"), "{said}");
        ensure!(!said.contains("leftover-interface"), "{said}");
    }
    Ok(())
}

pub(crate) fn wait_unchanged<T: PartialEq + Debug>(
    what: &str,
    before: &[T],
    look: impl Fn() -> Result<Vec<T>>,
) -> Result<()> {
    let is_unchanged = || {
        let now = look()?;
        ensure!(now == before, "before: {before:#?}\nnow: {now:#?}");
        Ok(true)
    };
    deadline::until_true(what, SOON, is_unchanged).map(drop)
}

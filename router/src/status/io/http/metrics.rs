//! Encodes a snapshot of the status and the counters for Prometheus, in the OpenMetrics text
//! format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Registry;
use weft_api::{CallTimes, Counter, Datapath, IpamState, Metrics, Published, Settlement, Status};

use crate::status::counters::{counter, label_value};

/// The `Content-Type` of the `/metrics` response.
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

const DROPS_HELP: &str =
    "Frames dropped by sleeve or by Weft's nftables rules, including network policies, by reason";
const FAILURES_HELP: &str =
    "CNI calls that returned an error, by verb; a failed add keeps a pod from starting";

/// Encodes a snapshot together with the fastpath traffic counters.
pub(crate) fn encode(mut snapshot: Metrics, fastpath: Vec<Counter>) -> Result<String, fmt::Error> {
    snapshot.counters.extend(fastpath);
    let mut registry = Registry::with_prefix("weft");
    registry.register_collector(Box::new(Snapshot(snapshot)));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

#[derive(Debug)]
struct Snapshot(Metrics);

/// The labels of one sample.
type Labels = Vec<(String, String)>;

/// The labels and the value of one sample.
type Sample = (Labels, f64);

/// The name, the help text and the samples of a gauge.
type Gauge = (&'static str, &'static str, Vec<Sample>);

/// The exemplar argument for the encoder; Weft's metrics have none.
const NO_EXEMPLAR: Option<&Exemplar<Labels, f64>> = None;

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help, samples) in gauges(&self.0).into_iter().chain(workloads(&self.0)) {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (labels, value) in samples {
                if labels.is_empty() {
                    family.encode_gauge(&value)?;
                } else {
                    family.encode_family(&labels)?.encode_gauge(&value)?;
                }
            }
        }

        for (name, counters) in families(&self.0) {
            let help = match name {
                // These two are exported even while they have no sample.
                "dropped_frames" => DROPS_HELP,
                "cni_call_failures" => FAILURES_HELP,
                _ => counters
                    .first()
                    .map(|counter| counter.help.as_str())
                    .unwrap_or_default(),
            };
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for counter in counters {
                let labels: Labels = counter.labels.into_iter().collect();
                if labels.is_empty() {
                    family.encode_counter(&counter.value, NO_EXEMPLAR)?;
                } else {
                    family
                        .encode_family(&labels)?
                        .encode_counter(&counter.value, NO_EXEMPLAR)?;
                }
            }
        }
        encode_calls(&self.0.cni, &mut encoder)
    }
}

/// Encodes the latency histogram of CNI calls.
fn encode_calls(calls: &[CallTimes], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let help = "Latency of CNI calls in seconds, by verb";
    let mut family = encoder.encode_descriptor(
        "cni_call_duration_seconds",
        help,
        None,
        MetricType::Histogram,
    )?;
    for call in calls {
        let mut buckets = call.buckets.clone();
        buckets.push((f64::INFINITY, call.overflow));
        let count = buckets.iter().map(|(_, count)| count).sum();
        let labels = labels([("verb", call.verb.clone())]);
        family.encode_family(&labels)?.encode_histogram::<Labels>(
            call.seconds,
            count,
            &buckets,
            None,
        )?;
    }
    Ok(())
}

/// Groups the counters by name, as the format requires, and adds the dropped frames and the failed
/// calls.
fn families(snapshot: &Metrics) -> BTreeMap<&str, Vec<Counter>> {
    let mut families: BTreeMap<&str, Vec<Counter>> = BTreeMap::new();
    for counter in &snapshot.counters {
        families
            .entry(&counter.name)
            .or_default()
            .push(counter.clone());
    }
    let drops = snapshot
        .status
        .drops
        .iter()
        .chain(&snapshot.policy_drops)
        .map(|(reason, value)| {
            let labels = [("reason", reason.as_str())];
            counter("dropped_frames", DROPS_HELP, &labels, *value)
        });
    let failures = snapshot.cni.iter().map(|call| {
        let labels = [("verb", call.verb.as_str())];
        counter("cni_call_failures", FAILURES_HELP, &labels, call.failures)
    });
    families.insert("dropped_frames", drops.collect());
    families.insert("cni_call_failures", failures.collect());
    families
}

fn problems(status: &Status) -> Vec<Sample> {
    let mut counts: BTreeMap<_, u32> = BTreeMap::new();
    for problem in &status.problems {
        *counts
            .entry((problem.code.as_str(), problem.severity.as_str()))
            .or_default() += 1;
    }
    let samples = counts.into_iter().map(|((code, severity), count)| {
        let labels = labels([("code", code.to_owned()), ("severity", severity.to_owned())]);
        (labels, f64::from(count))
    });
    samples.collect()
}

fn connections(status: &Status) -> Vec<Sample> {
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for connection in &status.connections {
        *counts.entry(connection.state.to_string()).or_default() += 1;
    }
    counts
        .into_iter()
        .map(|(state, count)| (labels([("state", state)]), f64::from(count)))
        .collect()
}

fn ipam_states(status: &Status) -> Vec<Sample> {
    use IpamState::{Off, Ready, Split, Waiting};

    let samples = [Off, Waiting, Ready, Split].map(|state| {
        let is_current = state == status.ipam.state;
        (labels([("state", state.to_string())]), flag(is_current))
    });
    samples.into()
}

/// Returns the gauges of the router, its peers, IPAM and policies.
fn gauges(snapshot: &Metrics) -> Vec<Gauge> {
    let status = &snapshot.status;
    let router = [
        ("version", &status.version),
        ("nickname", &status.peer.nickname),
        ("site", &status.peer.site),
    ];
    let router = router.map(|(label, word)| (label, word.clone()));
    // A router without peers omits the last-contact age, so that it does not appear to be cut off.
    let contact = match snapshot.last_contact_ms {
        Some(age) if !status.peers.is_empty() => plain(number(age) / 1e3),
        _ => Vec::new(),
    };
    let addresses = &status.ipam;
    let cache = status.flow_cache.as_ref();
    vec![
        (
            "info",
            "Version, nickname and site of the router; always 1",
            vec![(labels(router), 1.0)],
        ),
        (
            "incarnation",
            "Rises with each start of the router",
            plain(number(status.peer.incarnation)),
        ),
        (
            "ready",
            "1 if the router can attach containers",
            plain(flag(status.ready)),
        ),
        (
            "encryption",
            "1 if a cluster secret is set",
            plain(flag(status.encryption)),
        ),
        (
            "flow_cache_entries",
            "Flows in the flow cache, each one direction of a connection",
            plain(number(cache.map_or(0, |cache| cache.entries))),
        ),
        (
            "problems",
            "The problems in `weft status`, by code and severity",
            problems(status),
        ),
        (
            "connections",
            "Gossip connections and dial targets, by state",
            connections(status),
        ),
        (
            "peers",
            "Other known peers, by whether gossip reaches them",
            reachable(status),
        ),
        (
            "peer_datapaths",
            "Reachable peers, by the datapath in use",
            datapaths(status),
        ),
        (
            "peer_rtt_seconds",
            "Median and maximum RTT to the peers, in seconds",
            round_trips(status),
        ),
        (
            "site_reachable",
            "1 if any router of the site is reachable; exported only by gateways",
            sites(status),
        ),
        (
            "bad_link",
            "1 for each inter-site link of this gateway that is lossy or much slower than another",
            bad_links(status),
        ),
        (
            "last_contact_age_seconds",
            "Seconds since the last message from any peer",
            contact,
        ),
        (
            "ipam_state",
            "1 for the current state of IPAM, 0 for the other states",
            ipam_states(status),
        ),
        (
            "ipam_range_addresses",
            "Addresses in the allocation range of the cluster",
            plain(size(addresses.range)),
        ),
        (
            "ipam_free_addresses",
            "Unallocated addresses in the whole cluster",
            plain(number(addresses.free)),
        ),
        (
            "ipam_owned_addresses",
            "Addresses that this peer owns in the IPAM ring",
            plain(number(addresses.owned)),
        ),
        (
            "ipam_used_addresses",
            "Addresses allocated on this host",
            plain(number(addresses.used)),
        ),
        (
            "ipam_unowned_addresses",
            "Addresses that no known peer owns",
            plain(number(addresses.unowned)),
        ),
        (
            "ipam_duplicate_addresses",
            "Current duplicates that concern this host, by settlement",
            duplicates(status),
        ),
        (
            "attachments",
            "Network namespaces attached on this host, by state",
            attachments(status),
        ),
        (
            "policy_lagging_hosts",
            "Hosts whose kernels do not enforce this router's applied policies",
            plain(number(status.policies.lagging.len() as u64)),
        ),
        (
            "policy_closed_containers",
            "Containers on this host whose traffic is dropped until their policies are known",
            plain(number(status.policies.closed.len() as u64)),
        ),
    ]
}

/// Returns the gauges of containers, Docker and VIPs.
fn workloads(snapshot: &Metrics) -> [Gauge; 5] {
    let status = &snapshot.status;
    // A container with several interfaces has several attachments.
    let mut containers = BTreeSet::new();
    let mut pods = BTreeSet::new();
    for attachment in &status.attachments {
        containers.insert(&attachment.id);
        if attachment.pod.is_some() {
            pods.insert(&attachment.id);
        }
    }
    let plugin = match snapshot.is_docker_plugin_up {
        Some(is_up) => plain(flag(is_up)),
        None => Vec::new(),
    };

    [
        (
            "containers",
            "Containers attached on this host, including pods",
            plain(containers.len() as f64),
        ),
        (
            "pods",
            "Kubernetes pods attached on this host",
            plain(pods.len() as f64),
        ),
        (
            "docker_plugin_up",
            "1 if weft-docker is running; exported only by hosts that run or need it",
            plugin,
        ),
        (
            "vip_owned",
            "1 for each VIP that this host owns, 0 for the other VIPs",
            vips(status),
        ),
        (
            "vip_backends",
            "Reachable containers that can serve a port of `weft publish`",
            backends(snapshot),
        ),
    ]
}

fn vips(status: &Status) -> Vec<Sample> {
    let published = status
        .published
        .iter()
        .filter(|line| line.fixed_host.is_none())
        .map(|line| (line.address, &line.peer));
    let egress = status
        .egress
        .iter()
        .filter(|line| line.fixed_host.is_none())
        .map(|line| (line.address, &line.peer));
    let owners: BTreeMap<_, _> = published.chain(egress).collect();
    let is_ours = |owner: &Option<String>| owner.as_ref() == Some(&status.peer.name);
    owners
        .into_iter()
        .map(|(vip, owner)| (labels([("vip", vip.to_string())]), flag(is_ours(owner))))
        .collect()
}

fn backends(snapshot: &Metrics) -> Vec<Sample> {
    let sample = |(line, count): &(Published, usize)| {
        let host = line.fixed_host.clone();
        let names = [
            ("vip", host.unwrap_or_else(|| line.address.to_string())),
            ("port", line.port.to_string()),
            ("protocol", line.protocol.clone()),
            ("to", line.to.clone()),
        ];
        (labels(names), *count as f64)
    };
    snapshot.backends.iter().map(sample).collect()
}

/// Returns the median and the maximum RTT. One series per peer would make the cardinality
/// unbounded.
fn round_trips(status: &Status) -> Vec<Sample> {
    let mut trips: Vec<u64> = status.peers.iter().filter_map(|peer| peer.rtt_us).collect();
    trips.sort_unstable();
    let Some(&max) = trips.last() else {
        return Vec::new();
    };
    let median = trips[trips.len() / 2];
    let sample = |name: &str, rtt| (labels([("statistic", name.to_owned())]), number(rtt) / 1e6);
    vec![sample("median", median), sample("max", max)]
}

fn sites(status: &Status) -> Vec<Sample> {
    let mut sites: BTreeMap<&String, bool> = BTreeMap::new();
    for peer in &status.peers {
        if status.peer.gateway && peer.site != status.peer.site {
            *sites.entry(&peer.site).or_default() |= peer.reachable;
        }
    }
    sites
        .into_iter()
        .map(|(site, answers)| (labels([("site", site.clone())]), flag(answers)))
        .collect()
}

fn bad_links(status: &Status) -> Vec<Sample> {
    let own = status
        .bad_links
        .iter()
        .filter(|link| link.from_peer == status.peer.name);
    // Two gateways may have one nickname, and a series must be unique. So the value counts their
    // links.
    let mut counts: BTreeMap<_, f64> = BTreeMap::new();
    for link in own {
        *counts.entry((&link.site, &link.to)).or_default() += 1.0;
    }
    let sample = |((site, to), count): ((&String, &String), f64)| {
        (labels([("site", site.clone()), ("to", to.clone())]), count)
    };
    counts.into_iter().map(sample).collect()
}

fn reachable(status: &Status) -> Vec<Sample> {
    let count = |reachable| {
        status
            .peers
            .iter()
            .filter(|peer| peer.reachable == reachable)
            .count() as f64
    };
    [true, false]
        .map(|each| (labels([("reachable", each.to_string())]), count(each)))
        .into()
}

fn datapaths(status: &Status) -> Vec<Sample> {
    let count = |datapath| {
        status
            .peers
            .iter()
            .filter(|peer| peer.reachable && peer.datapath == datapath)
            .count() as f64
    };
    let all = [
        Some(Datapath::Native),
        Some(Datapath::Fastpath),
        Some(Datapath::Sleeve),
        None,
    ];
    let name = |datapath: Option<Datapath>| datapath.map_or("none", Datapath::as_str).to_owned();
    all.map(|datapath| (labels([("datapath", name(datapath))]), count(datapath)))
        .into()
}

fn duplicates(status: &Status) -> Vec<Sample> {
    let samples = Settlement::ALL.map(|how| {
        let all = status.ipam.duplicates.iter();
        let current = all.filter(|duplicate| !duplicate.ended && duplicate.settlement == how);
        let labels = labels([("settlement", how.to_string())]);
        (labels, current.count() as f64)
    });
    samples.into()
}

fn attachments(status: &Status) -> Vec<Sample> {
    let mut counts = BTreeMap::from([("ok", 0_u32), ("conflict", 0)]);
    for attachment in &status.attachments {
        *counts.entry(attachment.state.as_str()).or_default() += 1;
    }
    counts
        .into_iter()
        .map(|(state, count)| (labels([("state", state.to_owned())]), f64::from(count)))
        .collect()
}

/// Returns the number of addresses in an IPAM range; 0 if there is no range.
fn size(range: Option<ipnet::Ipv4Net>) -> f64 {
    range.map_or(0.0, |net| f64::from(32 - net.prefix_len()).exp2())
}

fn labels<const N: usize>(labels: [(&str, String); N]) -> Vec<(String, String)> {
    labels
        .into_iter()
        .map(|(name, value)| (name.to_owned(), label_value(&value)))
        .collect()
}

/// Returns the one sample of a gauge without labels.
fn plain(value: f64) -> Vec<Sample> {
    vec![(Labels::new(), value)]
}

fn flag(value: bool) -> f64 {
    f64::from(u8::from(value))
}

/// Converts an integer to a sample value. This is exact up to 2^53, enough for address counts and
/// microseconds.
fn number(value: u64) -> f64 {
    value as f64
}

//! The counters of `/metrics` and `weft report`: their names, labels and help texts.
//!
//! Names omit the prefix `weft_` and the suffix `_total`, which the encoder adds. All counters
//! reset to zero when the router restarts. The gauges are in `io/http/metrics.rs`.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::{Counter, DropReason, Settlement};
use weft_sleeve::dataplane;

use super::drops::ReportedDrops;
use crate::api::CallId;
use crate::containers::duplicates::Duplicates;

/// State that the control plane keeps only for status output.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// Sleeve handshake messages that were rejected.
    pub(crate) handshakes_rejected: u64,
    pub(crate) starvation: super::starvation::Starvation,
    /// Failed kernel changes, by the kind of change.
    pub(crate) kernel_failures: BTreeMap<&'static str, u64>,
    /// What the kernel's rules and the DNS server have dropped.
    pub(crate) drops: ReportedDrops,
    /// Why the last failed write of the state has failed.
    pub(crate) save_error: String,
    /// When any peer was last heard from.
    pub(crate) last_contact: Option<Instant>,
    /// The latest counters of the data plane.
    pub(crate) data: dataplane::Counters,
    /// The API calls that wait for fresh counters from the data plane.
    pub(crate) counting: Vec<(CallId, Document)>,
    /// The number of times this router has started.
    pub(crate) incarnation: u64,
    /// Whether the DNS server is listening, or why not; `None` before its first attempt and with
    /// `--no-dns`.
    pub(crate) name_server: Option<Result<(), nix::errno::Errno>>,
    /// The problems that `weft-kube` has found.
    pub(crate) kube_problems: Vec<weft_api::Problem>,
    /// The networks that may hold the cluster IPs of services; `None` until `weft-kube` has sent
    /// them.
    pub(crate) service_ranges: Option<Vec<ipnet::IpNet>>,
    /// When `weft-kube` last sent an update of the policies, or else the start; `None` unless the
    /// router was started to wait for `weft-kube`.
    pub(crate) kube_updated: Option<Instant>,
    /// The Kubernetes annotations that `weft-kube` cannot parse.
    pub(crate) annotation_problems: Vec<weft_api::Problem>,
    /// The configuration in force, as text for `weft report`.
    pub(crate) configuration: BTreeMap<String, String>,
    /// Why the latest reload did not apply the whole configuration.
    pub(crate) reload_problem: Option<weft_api::Problem>,
    /// Whether "ready" has been logged. It is logged only once.
    pub(crate) logged_ready: bool,
}

/// The kind of document that an API call asked for. It is built once the data plane has reported
/// its counters.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Document {
    Report,
    Metrics,
    /// Has no counters. It waits for them to show that the data plane answers.
    Health,
}

impl Observations {
    pub(crate) fn new(incarnation: u64) -> Self {
        // Every series starts at zero, so that Prometheus sees the first failure as an increase.
        let changes = [
            "attach", "bridge", "detach", "fastpath", "firewall", "native", "policies",
        ];
        Self {
            kernel_failures: changes.map(|change| (change, 0)).into(),
            incarnation,
            ..Self::default()
        }
    }

    /// Counts a failed kernel change.
    pub(crate) fn kernel_failure(&mut self, change: &'static str) {
        *self.kernel_failures.entry(change).or_default() += 1;
    }
}

/// Returns the counters of gossip, sleeve and the reconciler.
pub(crate) fn all(mesh: &weft_gossip::Counters, observed: &Observations) -> Vec<Counter> {
    let mut counters = gossip(mesh);
    counters.extend(sleeve(&observed.data));
    for (reason, count) in &observed.data.rejects {
        // The label is the reason's name in JSON.
        let name = serde_json::json!(reason);
        counters.push(rejected(name.as_str().unwrap_or_default(), *count));
    }

    let help = "Sleeve handshake messages rejected, such as those of unknown peers or with a \
                different secret";
    counters.push(counter(
        "sleeve_handshakes_rejected",
        help,
        &[],
        observed.handshakes_rejected,
    ));
    counters.extend(observed.kernel_failures.iter().map(|(change, count)| {
        let help =
            "Kernel changes that failed, by the part being reconciled; see `weft doctor` for the \
             cause";
        counter("reconcile_failures", help, &[("part", change)], *count)
    }));
    counters
}

fn rejected(reason: &str, count: u64) -> Counter {
    let help =
        "Datagrams that sleeve rejected, by reason; rises with forged, replayed or stale traffic";
    let labels = [("reason", reason)];
    counter("sleeve_rejected_datagrams", help, &labels, count)
}

/// Replaces what would end a label's value, because the encoder does not escape it.
pub(super) fn label_value(text: &str) -> String {
    text.replace(['"', '\\', '\n'], "_")
}

pub(super) fn container_drops(container: &str, reason: DropReason, count: u64) -> Counter {
    let help = "Dropped frames from or to a container of this host, by container and reason";
    let labels = [("container", container), ("reason", reason.as_str())];
    counter("container_dropped_frames", help, &labels, count)
}

pub(crate) fn crashes(count: u64) -> Counter {
    let help = "Crashes of the router since its container started; exported only in the DaemonSet";
    counter("router_crashes", help, &[], count)
}

pub(crate) fn flow_cache(cache: &weft_api::FlowCache) -> [Counter; 2] {
    let help = "TCP and UDP packets of containers, by whether the flow cache forwarded them";
    [("hit", cache.hits), ("miss", cache.misses)]
        .map(|(result, count)| counter("flow_cache_packets", help, &[("result", result)], count))
}

/// Returns an example of each counter that is exported only after its first event, so that
/// `daemon/catalogue.rs` can list all metrics.
pub(crate) fn on_demand() -> [Counter; 5] {
    let [hits, _] = flow_cache(&weft_api::FlowCache::default());
    [
        hits,
        crashes(0),
        rejected("", 0),
        container_drops("", DropReason::Unknown, 0),
        crate::policy::Denials::counter("", "", 0),
    ]
}

/// Returns the number of duplicate addresses, by settlement.
pub(super) fn duplicates(duplicates: &Duplicates) -> [Counter; 4] {
    let help =
        "Duplicate addresses that this host has won or lost, by what became of the losing lease";
    Settlement::ALL.map(|how| {
        let labels = [("settlement", how.as_str())];
        counter("ipam_duplicates", help, &labels, duplicates.count(how))
    })
}

fn gossip(mesh: &weft_gossip::Counters) -> Vec<Counter> {
    let table = [
        (
            "gossip_sessions_established",
            mesh.sessions,
            "Gossip sessions established with other routers, inbound and outbound",
        ),
        (
            "gossip_sessions_lost",
            mesh.sessions_lost,
            "Established gossip sessions that ended; rises on peer restarts and network faults",
        ),
        (
            "gossip_session_timeouts",
            mesh.sessions_silent,
            "Gossip sessions closed because the peer stopped answering pings",
        ),
        (
            "gossip_half_open_rejected",
            mesh.half_open_refused,
            "Inbound connections rejected or evicted by the accept limiter; rises in a connection \
             flood",
        ),
        (
            "gossip_secret_mismatches",
            mesh.secret_mismatches,
            "Gossip handshakes that failed because the cluster secrets differ or a message was \
             corrupt",
        ),
        (
            "gossip_handshakes_failed",
            mesh.handshakes_failed,
            "Gossip handshakes that timed out or failed for a reason other than the secret",
        ),
        (
            "gossip_self_connections",
            mesh.ourselves,
            "Dials that reached this router itself; harmless when all hosts share one peer list",
        ),
        (
            "gossip_duplicate_identities",
            mesh.clones,
            "Times that two machines were seen using the same router identity, as after cloning a \
             VM",
        ),
        (
            "gossip_messages_received",
            mesh.messages,
            "Gossip messages received, excluding pings and pongs",
        ),
        (
            "gossip_deltas_received",
            mesh.changes,
            "Gossip messages received that carried a record delta, including those to be relayed",
        ),
        (
            "gossip_messages_undecodable",
            mesh.unreadable,
            "Gossip messages skipped because their kind is unknown or their body is malformed",
        ),
        (
            "gossip_records_rejected",
            mesh.records_refused,
            "Records and cluster entries rejected for a bad signature, missing authorization or an \
             exceeded limit",
        ),
        (
            "gossip_incarnation_raises",
            mesh.incarnation_raised,
            "Times this router raised its incarnation above one that peers remembered, as after a \
             restored snapshot",
        ),
        (
            "gossip_slow_peer_drops",
            mesh.slow_peer_drops,
            "Updates not sent because a peer's send queue was full; anti-entropy delivers them \
             later",
        ),
        (
            "gossip_messages_unroutable",
            mesh.unroutable,
            "Gossip messages not relayed because the path is invalid or there is no session with \
             the next hop",
        ),
        (
            "gossip_messages_oversized",
            mesh.oversized,
            "Outgoing gossip messages dropped for exceeding the size limit",
        ),
    ];
    table
        .map(|(name, value, help)| counter(name, help, &[], value))
        .into()
}

fn sleeve(data: &dataplane::Counters) -> Vec<Counter> {
    let table = [
        (
            "sleeve_captured_frames",
            data.captured.frames,
            "Frames that sleeve captured from the local bridge",
        ),
        (
            "sleeve_captured_bytes",
            data.captured.bytes,
            "Bytes of the frames that sleeve captured from the local bridge",
        ),
        (
            "sleeve_forwarded_frames",
            data.forwarded.frames,
            "Captured frames that sleeve sent to a single peer",
        ),
        (
            "sleeve_forwarded_bytes",
            data.forwarded.bytes,
            "Bytes of the captured frames that sleeve sent to a single peer",
        ),
        (
            "sleeve_flooded_frames",
            data.flooded.frames,
            "Captured frames that sleeve flooded to its peers, such as broadcasts; each counts \
             once",
        ),
        (
            "sleeve_flooded_bytes",
            data.flooded.bytes,
            "Bytes of the captured frames that sleeve flooded to its peers; each frame counts once",
        ),
        (
            "sleeve_injected_frames",
            data.injected.frames,
            "Frames from peers that sleeve injected into the local bridge",
        ),
        (
            "sleeve_injected_bytes",
            data.injected.bytes,
            "Bytes of the frames from peers that sleeve injected into the local bridge",
        ),
        (
            "sleeve_relayed_datagrams",
            data.relayed.frames,
            "Datagrams relayed for other peers; rises on gateways, and when a direct path is down",
        ),
        (
            "sleeve_relayed_bytes",
            data.relayed.bytes,
            "Bytes of the datagrams relayed for other peers",
        ),
        (
            "sleeve_received_datagrams",
            data.datagrams,
            "UDP datagrams that sleeve received, including rejected ones",
        ),
        (
            "sleeve_capture_opens",
            data.io.capture_opened,
            "Times the packet capture was opened: once at startup, and again if its interface is \
             recreated",
        ),
        (
            "sleeve_capture_dropped_frames",
            data.io.capture_dropped,
            "Frames that the kernel dropped because sleeve did not read the capture fast enough",
        ),
        (
            "sleeve_receive_buffer_overflows",
            data.io.socket_dropped,
            "UDP datagrams or GRO batches that the kernel dropped because sleeve did not read them \
             fast enough",
        ),
        (
            "sleeve_floods_filtered",
            data.io.floods_filtered,
            "Times that a flow or container outran the capture, and the kernel dropped its frames \
             for up to 50 ms",
        ),
        (
            "sleeve_realtime_seconds",
            data.io.realtime_seconds,
            "Time that sleeve has spent in the scheduling class SCHED_RR, because it was starved",
        ),
        (
            "sleeve_polling_seconds",
            data.io.polling_seconds,
            "Time that sleeve has spent polling for the next packet of a conversation",
        ),
        (
            "sleeve_ecn_marked_frames",
            data.io.marked,
            "Frames that got an ECN mark because their flow had a standing queue",
        ),
        (
            "sleeve_send_buffer_overflows",
            data.io.send_full,
            "UDP sends that failed because the socket's send buffer was full",
        ),
        (
            "sleeve_send_mtu_errors",
            data.io.send_too_large,
            "UDP sends that failed because the datagram exceeded the interface MTU (EMSGSIZE)",
        ),
        (
            "sleeve_send_errors",
            data.io.send_failed,
            "UDP sends that failed for a reason other than a full buffer or the MTU",
        ),
        (
            "sleeve_receive_errors",
            data.io.receive_failed,
            "Receive system calls of sleeve that returned an error",
        ),
        (
            "sleeve_events_dropped",
            data.io.events_lost,
            "Data plane events dropped because the control plane did not read them in time",
        ),
    ];
    table
        .map(|(name, value, help)| counter(name, help, &[], value))
        .into()
}

/// Returns the traffic counters of sleeve.
pub(crate) fn sleeve_traffic(data: &dataplane::Counters) -> Vec<Counter> {
    let frames = data.forwarded.frames + data.flooded.frames;
    let bytes = data.forwarded.bytes + data.flooded.bytes;
    let sent = traffic("sleeve", "sent", frames, bytes);
    let injected = &data.injected;
    let received = traffic("sleeve", "received", injected.frames, injected.bytes);
    [sent, received].concat()
}

/// Returns the frame and byte counters of one datapath in one direction.
pub(super) fn traffic(datapath: &str, direction: &str, frames: u64, bytes: u64) -> [Counter; 2] {
    let labels = [("datapath", datapath), ("direction", direction)];
    let frames_help = "Frames exchanged with other hosts, by datapath and direction";
    let bytes_help =
        "Bytes exchanged with other hosts, including Ethernet headers, by datapath and direction";
    [
        counter("datapath_frames", frames_help, &labels, frames),
        counter("datapath_bytes", bytes_help, &labels, bytes),
    ]
}

pub(super) fn counter(name: &str, help: &str, labels: &[(&str, &str)], value: u64) -> Counter {
    let labels = labels
        .iter()
        .map(|(label, word)| ((*label).to_owned(), label_value(word)))
        .collect();
    Counter {
        name: name.to_owned(),
        help: help.to_owned(),
        labels,
        value,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Counts the numeric fields of a serialised struct, including nested ones.
    fn numbers(value: &Value) -> usize {
        value
            .as_object()
            .map_or(usize::from(value.is_number()), |fields| {
                fields.values().map(numbers).sum()
            })
    }

    #[test]
    fn every_counter_field_has_a_row_with_a_help_text() {
        let (mesh, data) = (
            weft_gossip::Counters::default(),
            dataplane::Counters::default(),
        );
        assert_eq!(gossip(&mesh).len(), numbers(&json!(mesh)));
        // `macs` is a table size, not a counter.
        assert_eq!(sleeve(&data).len(), numbers(&json!(data)) - 1);
    }

    #[test]
    fn every_help_text_is_a_description_of_its_own() {
        let observed = Observations::new(1);
        let mut counters = all(&weft_gossip::Counters::default(), &observed);
        counters.extend(sleeve_traffic(&observed.data));
        let mut names = BTreeMap::new();
        for Counter { name, help, .. } in &counters {
            assert!(
                help.split(' ').count() >= name.split('_').count() + 3,
                "{name}: {help:?}"
            );
            assert_eq!(
                *names.entry(help).or_insert(name),
                name,
                "two counters share {help:?}"
            );
        }
    }
}

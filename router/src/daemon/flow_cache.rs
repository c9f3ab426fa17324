//! Starts the flow cache, and adds its state to the API's answers.

use anyhow::Context as _;
use weft_api::{FlowCache, Response, Status};
use weft_cache::{Bridge, Cache, Service};
use weft_fastpath::pipeline::MARKS_OF_FRAMES;
use weft_fastpath::{BridgeName, Filters, Underlay};

use crate::config::Config;
use crate::status::counters;

/// Starts the cache, or finds out why there is none. The calling thread loses `CAP_BPF` and
/// `CAP_PERFMON`.
pub(super) fn start(config: &Config) -> anyhow::Result<Service> {
    let name: BridgeName = config.bridge.as_str().parse()?;
    let bridge = config.flow_cache.then(|| Bridge {
        name: name.to_string(),
        vxlan: name.vxlan(Underlay::V4),
        other_uplinks: [name.vxlan(Underlay::V6), name.sleeve_port()],
        filter_priorities: Filters::PRIORITIES,
        marks: MARKS_OF_FRAMES,
    });
    let mut service = Service::start(bridge).context("cannot start the flow cache")?;
    if let Some(programs) = service.take_port_programs() {
        Filters::use_flow_cache(programs);
    }
    Ok(service)
}

/// Completes an answer that has a status.
pub(super) fn add_to(response: &mut Response, cache: &Cache) {
    let add = |status: &mut Status| status.flow_cache.insert(state(cache)).clone();
    if let Response::Status(status) = response {
        add(status);
    } else if let Response::Report(report) = response {
        add(&mut report.status);
    } else if let Response::Metrics(metrics) = response {
        let state = add(&mut metrics.status);
        metrics.counters.extend(counters::flow_cache(&state));
    }
}

fn state(cache: &Cache) -> FlowCache {
    let counters = cache.counters();
    let reason = cache.reason();
    FlowCache {
        enabled: reason.is_none(),
        reason,
        entries: cache.entries() as u64,
        hits: counters.hits,
        misses: counters.misses,
        sent_frames: counters.sent.frames,
        sent_bytes: counters.sent.bytes,
        received_frames: counters.received.frames,
        received_bytes: counters.received.bytes,
    }
}

//! CNI ADD latency, including process start, of Weft's plugin and the reference plugins in
//! alternation.

use anyhow::Result;
use serde_json::json;
use weft_tests::cni::{Attachment, Conflist, Verb, network, runtime};
use weft_tests::host::mesh;

use crate::clock::{heading, row};
use crate::samples::Pairs;
use crate::stage::Stage;

/// Connects and disconnects this many pods with each, on a mesh of two hosts.
pub(crate) fn compare(count: usize) -> Result<()> {
    let mut stage = Stage::new()?;
    mesh(&mut stage.hosts, &[])?;
    let (fabric, host) = (&stage.fabric, &stage.hosts[0]);
    let runtime = runtime(fabric, host)?;
    let bridge = json!({
        "type": "bridge", "bridge": "ref0", "isGateway": true, "isDefaultGateway": true,
        "ipam": {"type": "host-local", "dataDir": fabric.home().join("host-local"),
                 "ranges": [[{"subnet": "10.77.0.0/16"}]]},
    });
    let lists = [
        Conflist::of("1.0.0", "reference", json!([bridge]))?,
        network(host, "1.0.0")?,
    ];
    // The first pod of each network stays attached. It pays the one-time costs, such as the bridge
    // and the host's address.
    for (list, container) in lists.iter().zip(&stage.containers) {
        runtime.add(list, &Attachment::new(container.name(), container.netns()))?;
    }
    let (mut pairs, mut starts) = (Pairs::default(), Pairs::default());
    for number in 0..count {
        let container = fabric.container(&format!("p{number}"))?;
        let pod = Attachment::new(container.name(), container.netns());
        let add = |side: usize| {
            let took = runtime.add(&lists[side], &pod)?.took;
            runtime.del(&lists[side], &pod)?;
            Ok(took.as_secs_f64() * 1e3)
        };
        pairs.take(add)?;
        // VERSION is the lower bound for any plugin call.
        let version = runtime.prepare(Verb::Version, &lists[1], 0, None)?;
        starts.take(|side| {
            if side == 0 {
                add(0)
            } else {
                Ok(runtime.run(&version)?.took.as_secs_f64() * 1e3)
            }
        })?;
    }
    heading("CNI ADD, ms");
    row("bridge + host-local", "weft-net", &pairs);
    row("bridge + host-local", "only VERSION", &starts);
    Ok(())
}

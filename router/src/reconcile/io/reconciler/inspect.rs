//! Adds the host and kernel checks to `weft doctor` and `weft report`. This module is read-only.

use std::net::IpAddr;

use weft_api::{ApiError, Code, Diagnosis, Finding, Response};
use weft_fastpath::{Component, Error, Fastpath, Support};

use crate::reconcile::io::host::{self, Listening};
use crate::reconcile::{DesiredKernel, Inspection};

/// Builds the reply to a diagnostic call. The path MTU is checked towards `peers`.
pub(super) async fn answer(
    fastpath: &Fastpath,
    desired: &DesiredKernel,
    listening: Listening,
    inspection: Inspection,
    peers: &[IpAddr],
) -> Result<Response, ApiError> {
    match inspection {
        Inspection::Doctor(mut lines) => {
            add_host_lines(&mut lines, fastpath, desired, listening, peers).await;
            Ok(Response::Doctor(lines))
        }
        Inspection::Plan => plan(fastpath, desired)
            .await
            .map(Response::Plan)
            .map_err(|error| ApiError::failed(error.to_string())),
        Inspection::Report(mut report) => {
            report.plan = plan(fastpath, desired).await.unwrap_or_else(|error| vec![error.to_string()]);
            add_host_lines(&mut report.doctor, fastpath, desired, listening, peers).await;
            Ok(Response::Report(report))
        }
    }
}

/// Lists what the next resync would change.
async fn plan(fastpath: &Fastpath, desired: &DesiredKernel) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    for table in desired.tables(&desired.filter(), fastpath.firewall.conntrack_limits()) {
        lines.extend(fastpath.firewall.plan(&table)?.iter().map(ToString::to_string));
    }
    lines.extend(fastpath.plan(&desired.links(true)).await?.lines());
    // If the native routing interface is unusable, there are no rules to compare. `weft status` says why.
    let native = fastpath.native.plan(desired.native().as_ref()).await.unwrap_or_default();
    lines.extend(native.iter().map(ToString::to_string));
    lines.extend(fastpath.firewall.forward.plan(&desired.local.rules).await?.iter().map(ToString::to_string));
    Ok(lines)
}

async fn add_host_lines(
    diagnosis: &mut Diagnosis,
    fastpath: &Fastpath,
    desired: &DesiredKernel,
    listening: Listening,
    peers: &[IpAddr],
) {
    let mut lines = Vec::new();
    lines.extend(match fastpath.inspector().support(Some(&desired.links(true))).await {
        Ok(support) => support_lines(&support),
        Err(error) => vec![Finding::error(
            Code::Other,
            "kernel",
            format!("netlink request failed: {error}"),
            "the router needs CAP_NET_ADMIN and CAP_NET_RAW",
        )],
    });
    lines.extend(listening.held_lines());
    // Ignore a netlink error here, because the kernel support check has already reported it.
    if let Ok(most) = fastpath.inspector().container_mtu(peers).await {
        let line = host::mtu_line(desired.local.links.mtu, most);
        // The desired MTU is only good news if the containers have it.
        if line.problem().is_some()
            || diagnosis.problems.iter().all(|other| other.subject != Component::InnerMtu.name())
        {
            lines.push(line);
        }
    }
    lines.push(host::clock_line());
    diagnosis.add(lines, &desired.local.nickname);
}

/// Reports whether the kernel supports each device type, and whether unused interfaces are left over.
fn support_lines(support: &Support) -> Vec<Finding> {
    let mut lines = Vec::new();
    for (what, there) in [("bridge", support.bridge), ("veth", support.veth)] {
        lines.push(if there {
            Finding::passed("kernel", format!("{what} devices are supported"))
        } else {
            Finding::error(
                Code::Other,
                "kernel",
                format!("{what} devices are not supported"),
                format!("load the kernel module: modprobe {what}"),
            )
        });
    }
    lines.push(if support.vxlan {
        Finding::passed("kernel", "vxlan devices are supported")
    } else {
        Finding::warning(
            Code::Other,
            "kernel",
            "vxlan devices are not supported",
            "the router uses sleeve instead; to use fastpath, load the kernel module: modprobe vxlan",
        )
    });
    if support.leftovers.is_empty() {
        lines.push(Finding::passed("leftovers", "no unused interface of Weft was found"));
    } else {
        let names: Vec<String> = support.leftovers.iter().map(ToString::to_string).collect();
        lines.push(Finding::warning(
            Code::Other,
            "leftovers",
            format!("interfaces not used by any attachment: {}", names.join(", ")),
            "remove them with `ip link delete NAME`",
        ));
    }
    lines
}

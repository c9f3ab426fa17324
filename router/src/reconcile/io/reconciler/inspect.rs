//! Adds the host and kernel checks to `weft doctor` and `weft report`. This module is read-only.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_api::{ApiError, Code, Command, Diagnosis, Finding, Problem, Remedy, Response};
use weft_fastpath::{Error, Fastpath, Grant, Support};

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
        Inspection::Doctor(mut lines, _) => {
            add_host_lines(&mut lines, fastpath, desired, listening, peers).await;
            Ok(Response::Doctor(lines))
        }
        Inspection::Plan => plan(fastpath, desired)
            .await
            .map(Response::Plan)
            .map_err(|error| ApiError::failed(error.to_string())),
        Inspection::Report(mut report) => {
            report.plan = plan(fastpath, desired)
                .await
                .unwrap_or_else(|error| vec![error.to_string()]);
            add_host_lines(&mut report.doctor, fastpath, desired, listening, peers).await;
            report.remove_label_values();
            Ok(Response::Report(report))
        }
    }
}

/// Lists what the next resync would change.
async fn plan(fastpath: &Fastpath, desired: &DesiredKernel) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    let firewall = &fastpath.firewall;
    let filter = desired.filter();
    let latch = super::latch::desired(desired);
    let parts = desired.ruleset(&filter, &latch).parts(Grant::All);
    lines.extend(firewall.plan(&parts)?.iter().map(ToString::to_string));
    for table in firewall.unknown_tables()? {
        lines.push(format!("delete the {table}"));
    }
    // `true` assumes the source filter, which a resync writes before the VXLAN device.
    lines.extend(fastpath.plan(&desired.links(true)).await?.lines());

    // If the native routing interface is unusable, there are no rules to compare. `weft status`
    // says why.
    let native = fastpath
        .native
        .plan(desired.native().as_ref())
        .await
        .unwrap_or_default();
    lines.extend(native.iter().map(ToString::to_string));

    let forward = firewall.forward.plan(&desired.local.rules).await?;
    lines.extend(forward.iter().map(ToString::to_string));
    lines.extend(fastpath.filters.plan(&desired.local.links).await?);
    lines.extend(fastpath.vips.plan(&desired.local.rules.vips).await?);
    lines.extend(fastpath.subnets.plan().await?);
    lines.extend(fastpath.prerequisites.plan(&desired.needs()).await?);
    Ok(lines)
}

/// Adds the checks of kernel support, ports, MTU and clock.
async fn add_host_lines(
    diagnosis: &mut Diagnosis,
    fastpath: &Fastpath,
    desired: &DesiredKernel,
    listening: Listening,
    peers: &[IpAddr],
) {
    let interfaces = desired.interfaces(true);
    let mut lines = match fastpath.inspector().support(Some(&interfaces)).await {
        Ok(support) => support_lines(&support),
        Err(error) => vec![Problem::from(error).into()],
    };
    lines.extend(listening.held_lines(&desired.local.host));
    // Ignore a netlink error here, because the kernel support check has already reported it.
    if let Ok(most) = largest_mtu(fastpath, desired, peers).await {
        let line = host::mtu_line(
            &desired.local.host,
            desired.local.links.mtu,
            most,
            listening.sleeve,
        );
        // The desired MTU is only good news if the containers have it.
        let containers_have_it = diagnosis
            .problems
            .iter()
            .all(|other| other.code != Code::ContainerMtu);
        if line.problem().is_some() || containers_have_it {
            lines.push(line);
        }
    }
    lines.push(host::clock_line());
    diagnosis.add(lines, &desired.local.host.nickname);
}

/// Returns the largest container MTU that fits the paths to `peers`. A founder has none, and is
/// judged by the interfaces that its settings name.
async fn largest_mtu(
    fastpath: &Fastpath,
    desired: &DesiredKernel,
    peers: &[IpAddr],
) -> Result<u32, Error> {
    let inspector = fastpath.inspector();
    let mut networks = desired.trusted_subnets.clone();
    networks.extend(desired.listen.map(IpNet::from));
    let native = desired.native.as_ref().map(|one| one.interface.as_str());
    if peers.is_empty()
        && let Some(named) = inspector.container_mtu_on(&networks, native).await?
    {
        return Ok(named);
    }
    inspector.container_mtu(peers).await
}

/// Reports the options that the kernel lacks, and whether unused interfaces are left over.
fn support_lines(support: &Support) -> Vec<Finding> {
    let missing = support.missing.iter().map(|option| match option.problem() {
        Some(problem) => problem.into(),
        None => Finding::skipped("kernel", option.absence()),
    });
    let mut lines = Vec::from_iter(missing);
    if lines.is_empty() {
        lines.push(Finding::passed(
            "kernel",
            "it has every option that Weft uses",
        ));
    }
    if support.leftovers.is_empty() {
        lines.push(Finding::passed(
            "leftovers",
            "no unused interface of Weft was found",
        ));
    }
    lines.extend(support.leftovers.iter().map(|name| {
        let remedy = Remedy::new("unless a running container still needs it, delete it")
            .with(Command::local(["ip", "link", "delete", "dev", name]));
        Finding::warning(
            Code::LeftoverInterface,
            name,
            format!("no attachment uses the interface {name}"),
            remedy,
        )
    }));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::io::host::tests::assert_problem;

    #[test]
    fn only_a_module_that_every_container_needs_is_a_problem() {
        for option in weft_fastpath::KERNEL_OPTIONS {
            let lines = support_lines(&Support {
                missing: vec![option],
                leftovers: Vec::new(),
            });
            if option.feature.is_none() {
                assert!(assert_problem(lines, Code::ModuleMissing).is_error());
            } else {
                assert!(lines.iter().all(|line| line.problem().is_none()));
            }
        }
    }
}

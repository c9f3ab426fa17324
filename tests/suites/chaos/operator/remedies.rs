//! Follows what `weft status` and failed commands say, until every host is healthy.
//!
//! The operator knows only which hosts should be in the cluster. So it removes no living host, and
//! resets none that has containers.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use weft_api::{Code, Problem, Role, Status};
use weft_tests::command::Outcome;
use weft_tests::deadline;

use super::fleet::Fleet;

const STEP_LIMIT: usize = 3;
/// How long the cluster may be unhealthy without a remedy.
const LIMIT: Duration = Duration::from_secs(75);
/// How long the operator reads a remedy, or a healthy status, before believing it.
const PATIENCE: Duration = Duration::from_secs(2);

/// What the operator does next, and on which machine.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Paste(usize, String),
    /// `weft join`, with a new token.
    Join(usize),
    /// `weft init --secret-file`, with or without the address of a member.
    Restore(usize, bool),
}

/// Returns the number of steps. `named` is the machine of the task, and `refusal` its last message.
pub(super) fn heal(fleet: &Fleet, named: Option<usize>, refusal: Option<String>) -> Result<usize> {
    heal_within(fleet, named, refusal, LIMIT)
}

pub(super) fn heal_within(
    fleet: &Fleet,
    named: Option<usize>,
    mut refusal: Option<String>,
    limit: Duration,
) -> Result<usize> {
    let mut steps = Vec::new();
    loop {
        let advised = refusal
            .zip(named)
            .and_then(|(text, at)| read(fleet, at, &text, &steps));
        let step = match advised {
            Some(step) => step,
            None => match await_remedy(fleet, named, &steps, limit)? {
                Some(step) => step,
                None => return Ok(steps.len()),
            },
        };
        steps.push(step.clone());
        ensure!(steps.len() <= STEP_LIMIT, "too many steps: {steps:?}");
        let outcome = take(fleet, &step)?;
        refusal = (outcome.code != 0).then_some(outcome.stderr);
    }
}

/// Waits until the hosts have shown the same remedy for a while, or have all been healthy (`None`).
fn await_remedy(
    fleet: &Fleet,
    named: Option<usize>,
    taken: &[Step],
    limit: Duration,
) -> Result<Option<Step>> {
    let start = deadline::now();
    let mut last = None;
    let mut since = start;
    loop {
        let statuses = Vec::from_iter(
            fleet
                .members()
                .filter_map(|at| Some((at, fleet.status(at).ok()?))),
        );
        let is_complete =
            |status: &Status| status.peers.len() + 1 == statuses.len() && status.ready;
        let is_healthy = statuses.len() == fleet.members().count()
            && statuses
                .iter()
                .all(|(_, status)| status.problems.is_empty() && is_complete(status));
        let seen = if is_healthy {
            Some(None)
        } else {
            find(fleet, named, &statuses, taken)?.map(Some)
        };
        if seen != last {
            last = seen;
            since = deadline::now();
        }
        if let Some(step) = last.clone().filter(|_| since.elapsed() >= PATIENCE) {
            return Ok(step);
        }
        if start.elapsed() > limit {
            let show = |at: usize| {
                Ok(format!(
                    "{:?}\n",
                    fleet.servers[at].machine.run("./weft status", "")?
                ))
            };
            bail!(
                "no remedy is left after {taken:?}:\n{}",
                fleet.members().map(show).collect::<Result<String>>()?
            );
        }
        deadline::pause(PATIENCE / 8);
    }
}

/// Looks for a remedy on the machine of the task, and then for commands on the admins.
fn find(
    fleet: &Fleet,
    named: Option<usize>,
    statuses: &[(usize, Status)],
    taken: &[Step],
) -> Result<Option<Step>> {
    let commands = |at: usize, problem: &Problem| {
        let is_alive = |name: &String| statuses.iter().any(|(_, status)| status.peer.name == *name);
        let mut argv = problem
            .remedy
            .commands
            .iter()
            .flat_map(|command| &command.argv);
        let lines = Vec::from_iter(
            problem
                .remedy
                .commands
                .iter()
                .map(|command| format!("./{command}")),
        );
        let step = Step::Paste(at, lines.join(" && "));
        (!lines.is_empty() && !argv.any(is_alive) && is_harmless(fleet, &step)).then_some(step)
    };
    if let Some(at) = named.filter(|at| fleet.servers[*at].role.is_some()) {
        let Some((_, status)) = statuses.iter().find(|(other, _)| *other == at) else {
            let printed = fleet.servers[at].machine.run("./weft status", "")?.stderr;
            return Ok(read(fleet, at, &printed, taken));
        };
        // An unreachable peer is for an admin to remove.
        let mut own = status
            .problems
            .iter()
            .filter(|problem| problem.is_error() && problem.code != Code::PeerUnreachable);
        let step = own.find_map(|problem| {
            commands(at, problem).or_else(|| read(fleet, at, &problem.remedy.text, taken))
        });
        if step.is_some() {
            return Ok(step);
        }
    }
    let mut of_admins = statuses.iter().filter(|(at, _)| fleet.is_admin(*at));
    Ok(of_admins.find_map(|(at, status)| {
        status
            .problems
            .iter()
            .find_map(|problem| commands(*at, problem))
    }))
}

fn is_harmless(fleet: &Fleet, step: &Step) -> bool {
    let Step::Paste(at, line) = step else {
        return true;
    };
    fleet.servers[*at].app.is_none() || !(line.contains("reset") || line.contains("uninstall"))
}

/// Returns the first command in a message that the operator can run on this machine, and has not
/// run yet.
fn read(fleet: &Fleet, at: usize, text: &str, taken: &[Step]) -> Option<Step> {
    if text.contains("add the address of") {
        return Some(Step::Restore(at, true));
    }
    let understand = |command: &str| match command {
        "weft join" => fleet.admin_besides(Some(at)).ok().map(|_| Step::Join(at)),
        "weft init" | "weft reset --force" => Some(Step::Paste(at, format!("./{command}"))),
        _ if command.starts_with("weft init --secret-file") => {
            fleet.is_admin(at).then_some(Step::Restore(at, false))
        }
        _ => None,
    };
    let mut steps = text.split('`').skip(1).step_by(2).filter_map(understand);
    steps.find(|step| !taken.contains(step) && is_harmless(fleet, step))
}

fn take(fleet: &Fleet, step: &Step) -> Result<Outcome> {
    match *step {
        Step::Paste(at, ref line) => fleet.run(at, line, ""),
        Step::Join(at) => fleet.rejoin(at, fleet.servers[at].role.unwrap_or(Role::Member)),
        Step::Restore(at, false) => fleet.restore(at, ""),
        Step::Restore(at, true) => {
            let member = fleet
                .members()
                .find(|other| *other != at)
                .context("there is no other host")?;
            fleet.restore(
                at,
                &fleet.servers[member].machine.host().address().to_string(),
            )
        }
    }
}

//! Heals the cluster after the faults, with nothing but the remedies in `weft status -o json`.
//!
//! The operator runs the commands that the problems name, causes first. All that it knows besides
//! is which hosts are gone for good. Only the owner of a container knows how to start it, so a
//! remedy that says to restart one is left to the clients, and counted apart.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use weft_api::{Command, Problem, Status};

use super::checks::Check;
use super::cluster::Cluster;
use crate::{deadline, problems};

/// The time for all problems to end.
const LIMIT: Duration = Duration::from_secs(90);
/// The time for the effect of a remedy to reach all routers.
const GOSSIP: Duration = Duration::from_millis(500);
const COMMANDS_PER_FAULT: usize = 3;

impl Cluster<'_> {
    /// Follows remedies until no router reports a problem.
    pub(super) fn operate(&self, faults: usize) -> Result<()> {
        let end = deadline::now() + LIMIT;
        while let Err(error) = self.check(Check::Healthy) {
            if deadline::now() > end {
                return Err(error.context("the remedies have not healed the cluster"));
            }
            let asked = self.ledger().now();
            match self.next_problem()? {
                Some(problem) => self.follow(&problem)?,
                None => self
                    .members()
                    .try_for_each(|machine| self.restart_named(&machine))?,
            }
            self.members()
                .for_each(|machine| self.follow_addresses(&machine, asked));
            let commands = self.ledger().commands.len();
            ensure!(
                commands <= COMMANDS_PER_FAULT * faults,
                "{commands} commands for {faults} faults"
            );
            deadline::pause(GOSSIP);
        }
        Ok(())
    }

    /// Returns the first problem in the cluster whose commands may be run.
    fn next_problem(&self) -> Result<Option<Problem>> {
        let read = self
            .members()
            .map(|machine| Ok(serde_json::from_value(machine.host.status()?)?));
        let statuses: Vec<Status> = read.collect::<Result<_>>()?;
        let addresses: Vec<String> = self
            .members()
            .map(|machine| machine.host.address().to_string())
            .collect();
        let is_alive = |word: &String| {
            statuses.iter().any(|status| status.peer.name == *word)
                || addresses
                    .iter()
                    .any(|address| word.split([':', '/']).any(|part| part == address))
        };
        // The remedies that drop a peer have the condition that it is gone for good.
        let drops_living_host = |problem: &Problem, command: &Command| {
            command
                .argv
                .iter()
                .any(|word| word == "remove" || word == "forget")
                && problem.peers.iter().chain(&command.argv).any(is_alive)
        };
        let may_run = |problem: &&Problem| {
            let commands = &problem.remedy.commands;
            !commands.is_empty()
                && !commands
                    .iter()
                    .any(|command| drops_living_host(problem, command))
        };
        let problems = statuses.iter().flat_map(|status| &status.problems);
        Ok(problems
            .filter(may_run)
            .min_by_key(|problem| problem.code)
            .cloned())
    }

    /// Runs the commands of a remedy. If one fails, the problem stays, and the attempt counts all
    /// the same.
    fn follow(&self, problem: &Problem) -> Result<()> {
        for command in &problem.remedy.commands {
            let machine = self
                .members()
                .find(|machine| machine.host.name() == command.host);
            let machine = machine.with_context(|| format!("no living host can run {command:?}"))?;
            if command.argv.first().is_none_or(|program| program != "weft") {
                bail!("the faults have not touched the host, but {problem:?}");
            }
            let answer = problems::run(&machine.host, &command.argv);
            self.note(
                &machine,
                &format!("OPERATOR {}: {command}", problem.code),
                &answer,
            );
            self.ledger().commands.push(problem.code);
            if answer.is_err() {
                break;
            }
        }
        Ok(())
    }
}

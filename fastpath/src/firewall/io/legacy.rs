//! The FORWARD and INPUT chains of `iptables-legacy`, on hosts that use those tables.
//!
//! The legacy interface replaces a whole table at a time, in a binary format that only `iptables`
//! can write. So this is the only module that runs an external command, and only if the kernel
//! lists the table as loaded. The legacy interface sends no change notifications.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use crate::error::Error;
use crate::firewall::host_rules::{Accept, ForwardChain, ForwardChange, Locator, RuleKind};
use crate::names::BridgeName;

/// The legacy tables of one IP version.
pub(super) struct Tables {
    /// The prefix of the kernel's names for these tables.
    prefix: &'static str,
    /// The iptables binaries to try, in order. The plain name comes last, because it may be the
    /// nftables variant.
    binaries: [&'static str; 2],
    /// The chain of the table `filter` that is read and written.
    chain: &'static str,
}

/// The tables for IPv4.
pub(super) const IPV4: Tables = Tables {
    prefix: "ip",
    binaries: ["iptables-legacy", "iptables"],
    chain: "FORWARD",
};
/// The same, for their INPUT chain.
pub(super) const INPUT: Tables = Tables {
    chain: "INPUT",
    ..IPV4
};
/// The tables for IPv6.
pub(super) const IPV6: Tables = Tables {
    prefix: "ip6",
    binaries: ["ip6tables-legacy", "ip6tables"],
    chain: "FORWARD",
};

/// The search path for the binary. A service's own `PATH` may lack the `sbin` directories.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// `LOCK` is how long iptables may wait for the xtables lock, in seconds. `COMMAND_TIMEOUT` limits
/// the whole command.
const LOCK: &str = "3";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

impl Tables {
    /// Returns the names of the tables that are loaded in the namespace of the calling thread. Only
    /// these may be queried, because a query creates the table.
    pub(super) fn loaded(&self) -> Vec<String> {
        let prefix = self.prefix;
        match std::fs::read_to_string(format!("/proc/thread-self/net/{prefix}_tables_names")) {
            // Only root can read that list. The kernel loads a table's module when the table is
            // first used.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let has_module = |name: &&str| {
                    Path::new(&format!("/sys/module/{prefix}table_{name}/initstate")).exists()
                };
                ["raw", "mangle", "nat", "filter"]
                    .into_iter()
                    .filter(has_module)
                    .map(str::to_owned)
                    .collect()
            }
            names => names
                .unwrap_or_default()
                .lines()
                .map(str::to_owned)
                .collect(),
        }
    }

    /// Reads the chain. Returns `None` if the legacy `filter` table is not loaded.
    pub(super) async fn chain(&self, bridge: &BridgeName) -> Result<Option<ForwardChain>, Error> {
        if !self.loaded().iter().any(|name| name == "filter") {
            return Ok(None);
        }
        Ok(Some(classify(&self.list().await?, bridge)))
    }

    /// Applies the changes, running one iptables command per change.
    pub(super) async fn write(
        &self,
        bridge: &BridgeName,
        changes: &[ForwardChange],
    ) -> Result<(), Error> {
        for change in changes {
            let (verb, words) = match change {
                ForwardChange::Insert { accept, before, .. } => (
                    self.insert_arguments(before.as_ref()).await?,
                    accept.words(bridge),
                ),
                ForwardChange::Remove {
                    at: Locator::Words(words),
                    ..
                } => (self.command("-D"), words.clone()),
                // Legacy rules have no handles.
                ForwardChange::Remove {
                    at: Locator::Handle(_),
                    ..
                } => continue,
            };
            self.iptables("write", &[verb, words].concat()).await?;
        }
        Ok(())
    }

    /// Returns the iptables arguments that insert a rule ahead of the rule `before`, or append it
    /// if there is no such rule.
    async fn insert_arguments(&self, before: Option<&Locator>) -> Result<Vec<String>, Error> {
        if let Some(Locator::Words(words)) = before {
            let listing = self.list().await?;
            if let Some(index) = rules(&listing).position(|rule| rule == *words) {
                // iptables numbers the rules from one.
                return Ok(words_of(&format!("-I {} {}", self.chain, index + 1)));
            }
        }
        Ok(self.command("-A"))
    }

    fn command(&self, verb: &str) -> Vec<String> {
        vec![verb.to_owned(), self.chain.to_owned()]
    }

    async fn list(&self) -> Result<String, Error> {
        self.iptables("read", &self.command("-S")).await
    }

    /// Runs iptables in the namespace of the calling thread and returns its output.
    async fn iptables(
        &self,
        operation: &'static str,
        arguments: &[String],
    ) -> Result<String, Error> {
        let [name, _] = self.binaries;
        let object = format!("{} chain of {name}", self.chain);
        for binary in self.binaries {
            let failed = |error: &io::Error| Error::kernel(&object, operation, error);
            match run(binary, &["--version".to_owned()]).await {
                Ok(version) if version.succeeded && !version.stdout.contains("nf_tables") => {}
                Ok(_) => continue,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(failed(&error)),
            }
            let wait = ["-w", LOCK].map(str::to_owned);
            let all: Vec<String> = wait.into_iter().chain(arguments.iter().cloned()).collect();
            let output = run(binary, &all).await.map_err(|error| failed(&error))?;
            if !output.succeeded {
                return Err(failed(&io::Error::other(output.stderr.trim())));
            }
            return Ok(output.stdout);
        }
        Err(Error::refused(
            object,
            format!("the chain is in use, but {name} is not installed"),
        ))
    }
}

fn words_of(line: &str) -> Vec<String> {
    line.split_whitespace()
        .map(|word| word.trim_matches('"').to_owned())
        .collect()
}

/// Splits the output of `iptables -S CHAIN` into rules, without the leading `-A CHAIN`.
fn rules(shown: &str) -> impl Iterator<Item = Vec<String>> {
    shown
        .lines()
        .filter_map(|line| line.strip_prefix("-A ")?.split_once(' '))
        .map(|(_, rule)| words_of(rule))
}

/// Parses the output of `iptables -S CHAIN` and classifies its rules.
fn classify(shown: &str, bridge: &BridgeName) -> ForwardChain {
    let policy = shown
        .lines()
        .find_map(|line| line.strip_prefix("-P ")?.split(' ').nth(1));
    let rules = rules(shown).map(|rule| {
        let comment = rule
            .windows(2)
            .find(|pair| pair[0] == "--comment")
            .map_or("", |pair| pair[1].as_str());
        let source = rule.get(1).and_then(|word| word.parse().ok());
        let accept = Accept::with_subnets(source)
            .chain(Accept::DNS)
            .find(|accept| accept.words(bridge) == rule);
        let found = RuleKind::new(bridge, comment, accept, drops_everything(&rule));
        (Locator::Words(rule), found)
    });
    ForwardChain {
        drops: policy.is_some_and(|policy| policy != "ACCEPT"),
        rules: rules.collect(),
    }
}

/// Whether a rule drops or rejects without any condition.
fn drops_everything(rule: &[String]) -> bool {
    let action = rule
        .iter()
        .position(|word| word == "-j")
        .unwrap_or(rule.len());
    let (conditions, action) = rule.split_at(action);
    let comment = words_of("-m comment --comment");
    let conditions = conditions
        .strip_prefix(comment.as_slice())
        .unwrap_or(conditions);
    let has_condition = conditions.iter().any(|word| word.starts_with('-'));
    !has_condition
        && action
            .get(1)
            .is_some_and(|action| action == "DROP" || action == "REJECT")
}

struct Output {
    succeeded: bool,
    stdout: String,
    stderr: String,
}

/// Runs a command to completion.
async fn run(binary: &str, arguments: &[String]) -> io::Result<Output> {
    let mut command = Command::new(binary);
    command
        .args(arguments)
        .env("PATH", PATH)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let ended = timeout(COMMAND_TIMEOUT, command.output()).await;
    let output = ended.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(Output {
        succeeded: output.status.success(),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_iptables_lists_is_read_and_ours_are_known_by_their_mark() {
        let shown = "-P FORWARD DROP\n\
                     -A FORWARD -i weft -m comment --comment \"weft/weft\" -j ACCEPT\n\
                     -A FORWARD -o weft -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -m comment \
                     --comment weft/weft -j ACCEPT\n\
                     -A FORWARD -m comment --comment \"weft/weft\" -j ACCEPT\n\
                     -A FORWARD -m comment --comment \"weft/other\" -j ACCEPT\n\
                     -A FORWARD -i weft -j ACCEPT\n\
                     -A FORWARD -m socket -j DROP\n\
                     -A FORWARD -m comment --comment \"the last word\" -j REJECT --reject-with \
                     icmp-host-prohibited\n\
                     -A FORWARD -j DROP\n";
        let chain = classify(shown, &BridgeName::default());
        let found: Vec<RuleKind> = chain.rules.iter().map(|(_, found)| *found).collect();
        let expected = [
            RuleKind::Ours(Some(Accept::FromBridge)),
            RuleKind::Ours(Some(Accept::Replies)),
            RuleKind::Ours(None),
            RuleKind::OtherBridge,
            RuleKind::Foreign,
            RuleKind::Foreign,
            RuleKind::DropsEverything,
            RuleKind::DropsEverything,
        ];
        assert!(chain.drops);
        assert_eq!(found, expected);
        assert_eq!(
            classify("-P FORWARD ACCEPT\n", &BridgeName::default()),
            ForwardChain::default()
        );
        assert_eq!(
            classify("", &BridgeName::default()),
            ForwardChain::default()
        );
    }
}

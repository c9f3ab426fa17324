//! Suggests the right command for an unknown word: a typo, a command of Weave, or a task whose
//! command `--help` does not make plain.

pub(super) mod weave;

use clap::{
    Command,
    error::{ContextKind, ErrorKind},
};

/// Commands and flags of other tools, as (parent command, space-separated words, hint).
const KNOWN_WORDS: &[(&str, &str, &str)] = &[
    (
        "weft",
        "up start serve daemon",
        "`weft init` sets this host up and starts the router",
    ),
    (
        "weft",
        "down stop kill shutdown",
        "stop the router with `systemctl stop weft`, Ctrl-C or `kill PID`; containers keep their \
         addresses",
    ),
    (
        "weft",
        "restart reload",
        "use `systemctl restart weft` or `systemctl reload weft`; without systemd, SIGHUP reloads \
         the router",
    ),
    (
        "weft",
        "ps ls list containers pods endpoint inspect ip whois",
        "`weft status attachments` lists local containers, and `weft status names` lists named \
         containers on all hosts",
    ),
    (
        "weft",
        "logs log",
        "the router logs to stderr (`journalctl -u weft` under systemd); `weft events` streams \
         live events",
    ),
    (
        "weft",
        "set showconf setconf",
        "the config file is /etc/weft/weft.toml; its keys are the flags in `weft launch --help`",
    ),
    (
        "weft",
        "dns dns-add dns-lookup names",
        "`weft status names` lists DNS names, and `weft attach --name NAME NETNS` registers one",
    ),
    (
        "weft",
        "setup setup-cni install",
        "`weft init` sets this host up, and `weft cni install` installs the CNI plugin",
    ),
    (
        "peer",
        "rm del delete",
        "use `weft peer forget ADDRESS` to stop dialling, or `weft peer remove NAME` for a dead \
         host",
    ),
    (
        "launch",
        "-d --detach --daemon",
        "`weft init` and `weft join -` run the router in the background",
    ),
    (
        "launch",
        "--password --authkey --auth-key --token",
        "use `weft launch --secret-file FILE`, with a secret from `weft secret generate`",
    ),
    ("launch", "--subnet", "use --range"),
    ("launch", "--hostname --name", "use --nickname"),
    (
        "launch",
        "--resume",
        "leave it out: the targets from `weft peer add HOST` are always kept",
    ),
    ("attach", "--ip", "use --address"),
];

/// Returns a hint that replaces clap's error message, or `None` if clap's message should be used.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "clap explains all other kinds well"
)]
pub(super) fn explain(command: &Command, error: &clap::Error) -> Option<String> {
    let context = |kind| error.get(kind).map(ToString::to_string);
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let word = context(ContextKind::InvalidSubcommand)?;
            let hint = closest_hint(command, &word);
            Some(format!("unknown command '{word}'; {hint}"))
        }
        ErrorKind::UnknownArgument => {
            let word = context(ContextKind::InvalidArg)?;
            let name = command.get_name();
            if matches!(name, "attach" | "detach") && !word.starts_with('-') {
                return Some(format!(
                    "{name} one container at a time: run `weft {name} {word}` separately"
                ));
            }
            let known = known_words(command).find(|(known_word, _)| *known_word == word);
            let hint = if let Some((_, hint)) = known {
                hint.to_owned()
            } else if let Some(similar) = context(ContextKind::SuggestedArg) {
                format!("did you mean {similar}?")
            } else {
                format!("see `{} --help`", full_name(command))
            };
            Some(format!("unexpected argument '{word}'; {hint}"))
        }
        ErrorKind::InvalidValue if context(ContextKind::InvalidArg)? == "[SECTION]" => {
            let word = context(ContextKind::InvalidValue)?;
            let hint = match context(ContextKind::SuggestedValue) {
                Some(similar) => format!("did you mean `weft status {similar}`?"),
                None if word == "dns" => "`weft status names` lists DNS names".to_owned(),
                None => format!(
                    "for a host or a container, try `weft status peers` or `weft ping {word}`"
                ),
            };
            let parts = context(ContextKind::ValidValue)?;
            Some(format!(
                "unknown status section '{word}' (possible values: {parts}); {hint}"
            ))
        }
        _ => None,
    }
}

/// Returns the subcommands and flags of other tools that a user may type after `command`, each with
/// its hint.
fn known_words(command: &Command) -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = KNOWN_WORDS
        .iter()
        .chain(weave::WORDS)
        .filter(|(after, ..)| *after == command.get_name());
    rows.flat_map(|(_, words, hint)| words.split(' ').map(move |word| (word, *hint)))
}

/// Returns a "did you mean" hint for the unknown subcommand `word`. A candidate matches if it
/// starts with `word`, or if its edit distance is at most a third of the length of `word`.
fn closest_hint(command: &Command, word: &str) -> String {
    let parent = full_name(command);
    let visible = command
        .get_subcommands()
        .filter(|one| !one.is_hide_set())
        .map(Command::get_name);
    let mut known: Vec<_> = visible
        .map(|name| (name, format!("did you mean `{parent} {name}`?")))
        .collect();
    // A short word is no typo of a similar one, as `get` is none of `set`.
    let others = known_words(command).filter(|(other, _)| word.len() > 4 || *other == word);
    known.extend(others.map(|(other, hint)| (other, hint.to_owned())));

    let distance = |name: &str| strsim::damerau_levenshtein(name, word);
    known.retain(|(name, _)| {
        distance(name) <= word.len() / 3 || (word.len() >= 2 && name.starts_with(word))
    });
    match known.into_iter().min_by_key(|(name, _)| distance(name)) {
        Some((_, hint)) => hint,
        None => format!("`{parent} --help` lists the commands"),
    }
}

/// Returns the full command path, such as `weft peer add`.
fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command;

    #[test]
    fn every_command_in_a_hint_exists() {
        let quoted = KNOWN_WORDS
            .iter()
            .chain(weave::WORDS)
            .flat_map(|(_, _, hint)| hint.split('`'));
        for line in quoted.filter(|line| line.starts_with("weft ")) {
            if let Err(error) = command().try_get_matches_from(line.split(' ')) {
                assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}: {error}");
            }
        }
    }
}

//! Router settings as the config file spells them: each key with the words of its value.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use anyhow::Context as _;
use clap::{ArgMatches, parser::ValueSource};
use toml_edit::{Decor, DocumentMut, Item, Key, Value};
use weft_program::flags;

use crate::config_file::{self, ConfigFile};

/// The settings that are paths. The service does not run in the user's working directory.
const PATHS: [&str; 3] = ["secret-file", "state-dir", "socket"];
/// The settings that are written as lists, even with one element.
const LISTS: [&str; 3] = ["peers", "trusted-subnets", "routed-subnets"];

/// A set of settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings(pub(crate) BTreeMap<String, Vec<String>>);

impl Settings {
    /// Collects the settings that the user has given as flags or environment variables.
    pub(crate) fn given(arguments: &[OsString]) -> anyhow::Result<Self> {
        let mut given = Self::default();
        let command = crate::configured_command(&ConfigFile::default());
        given.take_from(&command.try_get_matches_from(arguments)?)?;
        given.resolve_paths(&std::env::current_dir().context("cannot find the working directory")?);
        Ok(given)
    }

    /// Sets the values of a parsed command line that are not defaults.
    fn take_from(&mut self, matches: &ArgMatches) -> anyhow::Result<()> {
        let (_, matches) = matches.subcommand().context("the command is missing")?;
        for (key, arg) in config_file::keys() {
            let id = arg.get_id().as_str();
            let is_typed = matches.value_source(id) > Some(ValueSource::DefaultValue);
            if !is_typed && !flags::has_variable(&arg) {
                continue;
            }
            if config_file::is_switch(&arg) {
                self.set(&key, matches.get_flag(id).to_string());
                continue;
            }
            let words = matches
                .get_raw(id)
                .into_iter()
                .flatten()
                .map(|word| Some(word.to_str()?.trim().to_owned()))
                .collect::<Option<_>>()
                .with_context(|| format!("--{key} is not valid UTF-8"))?;
            self.set_list(&key, words);
        }
        Ok(())
    }

    /// Makes the paths absolute that are relative to `directory`.
    fn resolve_paths(&mut self, directory: &Path) {
        for key in PATHS {
            let Some(words) = self.0.get_mut(key) else {
                continue;
            };
            for path in words.iter_mut().filter(|word| *word != super::NONE) {
                *path = directory.join(&path).display().to_string();
            }
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&[String]> {
        self.0.get(key).map(Vec::as_slice)
    }

    pub(super) fn set(&mut self, key: &str, word: String) {
        self.set_list(key, vec![word]);
    }

    pub(super) fn set_list(&mut self, key: &str, words: Vec<String>) {
        self.0.insert(key.to_owned(), words);
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Vec<String>> {
        self.0.remove(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &[String])> {
        self.0
            .iter()
            .map(|(key, words)| (key.as_str(), words.as_slice()))
    }

    /// Keeps the settings that differ from `file`, or from the default where that has none.
    pub(super) fn changes_to(mut self, file: &ConfigFile) -> Self {
        self.0.retain(|key, words| {
            !config_file::is_same(key, words, file.get(key).unwrap_or_default())
        });
        self
    }

    /// Returns the text of a config file with these settings. Only their values change; new keys
    /// are appended.
    pub(super) fn edit(&self, text: &str) -> anyhow::Result<String> {
        if self.0.is_empty() {
            return Ok(text.to_owned());
        }
        let mut file: DocumentMut = text.parse().context("the config file is not valid TOML")?;
        for (key, words) in self.iter() {
            let mut new = value(key, words);
            if let Some(old) = file.get_mut(key).and_then(Item::as_value_mut) {
                new.decor_mut().clone_from(old.decor());
                *old = new;
                continue;
            }
            // The comments at the end of the file stay above the new line.
            let comments = file.trailing().as_str().unwrap_or_default().lines();
            let above = String::from_iter(comments.flat_map(|line| [line, "\n"]));
            file.set_trailing("");
            let key = Key::new(key).with_leaf_decor(Decor::new(above, " "));
            file.insert_formatted(&key, new.into());
        }
        Ok(file.to_string())
    }
}

/// Spells the value of a setting in TOML.
fn value(key: &str, words: &[String]) -> Value {
    match words {
        [word] if !LISTS.contains(&key) => match (word.parse::<bool>(), word.parse::<i64>()) {
            (Ok(is_on), _) => is_on.into(),
            // A word such as `007` is no TOML number, and stays a string.
            (_, Ok(number)) if number.to_string() == *word => number.into(),
            _ => word.into(),
        },
        _ => words.iter().collect(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::config_file::Reader;

    /// The settings of `weft init` with these flags.
    pub(in crate::setup) fn given(flags: &str) -> Settings {
        let words = ["weft", "init"].into_iter().chain(flags.split_whitespace());
        Settings::given(&words.map(OsString::from).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn the_given_flags_and_no_defaults_become_a_config_file() {
        let settings = given(
            "--gateway --port 7000 --nickname 007 --trusted-subnets 10.0.0.0/8,fd00::/64 host2",
        );
        let text = "gateway = true\nnickname = \"007\"\npeers = [\"host2\"]\nport = 7000\n\
                    trusted-subnets = [\"10.0.0.0/8\", \"fd00::/64\"]\n";
        assert_eq!(settings.edit("").unwrap(), text);
        assert_eq!(
            settings.changes_to(&ConfigFile::parse(text, Reader::Router).unwrap()),
            Settings::default()
        );
    }

    #[test]
    fn paths_are_made_absolute_and_quoted() {
        let settings = given("--state-dir a\"\\b --socket /x.sock");
        let file = ConfigFile::parse(&settings.edit("").unwrap(), Reader::Router).unwrap();
        let expected = std::env::current_dir().unwrap().join("a\"\\b");
        assert_eq!(
            file.get("state-dir").unwrap(),
            [expected.display().to_string()]
        );
        assert_eq!(file.get("socket").unwrap(), ["/x.sock"]);
    }

    #[test]
    fn a_flag_that_repeats_the_file_or_a_default_is_no_change() {
        let file = ConfigFile::parse("mtu = 1400\nport = 7000", Reader::Router).unwrap();
        let flags = given("--mtu 1400 --port 6783 --site default --vni 9");
        assert_eq!(flags.changes_to(&file), given("--port 6783 --vni 9"));

        let text = "ipv6-prefix = 'fd00:32::/96'\nremove-after = '90m'\npeers = ['a:6783']";
        let file = ConfigFile::parse(text, Reader::Router).unwrap();
        let flags = "--ipv6-prefix FD00:32::/96 --remove-after 1h30m --state-dir /var/lib/weft/ A";
        assert_eq!(given(flags).changes_to(&file), Settings::default());
    }

    #[test]
    fn an_edit_keeps_comments_and_other_settings() {
        let before = "# mtu = 9000\n\
             'mtu'  = 1400 # the VPN\n\
             peers = [\n  'a',\n  'b',\n\
             ] # two\n\
             log = 'debug'";
        let after = "# mtu = 9000\n\
             'mtu'  = 1300 # the VPN\n\
             peers = [\"c\"] # two\n\
             log = 'debug'\n\
             gateway = true\n";
        assert_eq!(given("--mtu 1300 --gateway c").edit(before).unwrap(), after);
        assert_eq!(given("").edit(before).unwrap(), before);
        let edited = given("--mtu 1300 --vni 9").edit("# a\r\n\r\n# b").unwrap();
        assert_eq!(edited, "# a\n\n# b\nmtu = 1300\nvni = 9\n");
    }
}

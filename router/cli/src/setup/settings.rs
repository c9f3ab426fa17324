//! Router settings as the config file spells them: each key with the words of its value.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use anyhow::Context as _;
use clap::{ArgAction, ArgMatches, parser::ValueSource};
use toml::de::DeTable;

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
            if matches
                .value_source(id)
                .is_none_or(|source| source == ValueSource::DefaultValue)
            {
                continue;
            }
            if matches!(arg.get_action(), ArgAction::SetTrue) {
                self.set(&key, matches.get_flag(id).to_string());
                continue;
            }
            let words = matches
                .get_raw(id)
                .into_iter()
                .flatten()
                .map(|word| word.to_str().map(str::to_owned))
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
        let keys = config_file::keys();
        self.0.retain(|key, words| {
            let found = file
                .get(key)
                .map(|found| found.join(","))
                .or_else(|| default_value(keys.get(key)?));
            found != Some(words.join(","))
        });
        self
    }

    /// Returns the text of a config file with these settings. Only their values change; new keys
    /// are appended.
    pub(super) fn edit(&self, text: &str) -> anyhow::Result<String> {
        let mut text = text.to_owned();
        let mut added = String::new();
        for (key, words) in self.iter() {
            // Each replacement shifts the spans after it, so the text is parsed anew.
            let span = {
                let table = DeTable::parse(&text).context("the config file is not valid TOML")?;
                table
                    .get_ref()
                    .iter()
                    .find(|(name, _)| name.get_ref() == key)
                    .map(|(_, value)| value.span())
            };
            match span {
                Some(span) => text.replace_range(span, &value(key, words)),
                None => added.push_str(&format!("{key} = {}\n", value(key, words))),
            }
        }
        Ok(if added.is_empty() {
            text
        } else {
            format!("{text}\n{added}")
        })
    }
}

fn default_value(arg: &clap::Arg) -> Option<String> {
    if matches!(arg.get_action(), ArgAction::SetTrue) {
        return Some("false".to_owned());
    }
    let value = arg.get_default_values().first()?;
    Some(value.to_string_lossy().into_owned())
}

/// Spells the value of a setting in TOML.
fn value(key: &str, words: &[String]) -> String {
    // A JSON string is also a TOML string.
    let quoted = |word: &String| serde_json::Value::from(word.as_str()).to_string();
    // A word such as `007` is no TOML number, and stays a string.
    let is_bare = |word: &str| {
        word.parse::<bool>().is_ok()
            || word
                .parse::<u32>()
                .is_ok_and(|number| number.to_string() == word)
    };
    match words {
        [word] if is_bare(word) => word.clone(),
        [word] if !LISTS.contains(&key) => quoted(word),
        _ => format!(
            "[{}]",
            words.iter().map(quoted).collect::<Vec<_>>().join(", ")
        ),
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
        let text = "\ngateway = true\nnickname = \"007\"\npeers = [\"host2\"]\nport = 7000\n\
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
    }
}

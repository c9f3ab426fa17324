//! The config file. Its keys are the flags of `weft launch`, and its values replace their defaults.
//! The precedence is: flag, environment variable, config file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command, CommandFactory, FromArgMatches, builder::Resettable};
use toml_edit::{Document, Key, Value};
use weft_program::{file, flags, value::switch};

use super::args::{self, Args, Launch};
use super::error::CliError;

/// The default config file. It need not exist.
pub(super) const DEFAULT_PATH: &str = "/etc/weft/weft.toml";
/// The maximum size of a config file, in bytes.
pub(super) const LIMIT: usize = 1 << 20;
/// The commands that read router settings. `socket` applies to every command.
const COMMANDS: [&str; 6] = ["launch", "init", "join", "doctor", "reset", "uninstall"];
/// Flags that are not allowed in the config file, because they control the CLI rather than the
/// router.
pub(super) const CLI_ONLY_FLAGS: [&str; 6] =
    ["check", "guard", "service", "config", "output", "json"];
/// The settings by which a client command finds the router and what it has created.
const CLIENT_KEYS: [&str; 5] = ["socket", "state-dir", "bridge", "port", "vxlan-port"];
/// Minimum Jaro similarity (0 to 1) for suggesting a known key in place of an unknown one.
const SIMILAR: f64 = 0.7;

/// On whose behalf a config file is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// The router honours every setting, so it refuses what it does not know.
    Router,
    /// A client command checks only [`CLIENT_KEYS`], so it works with the file of a newer version.
    Client,
}

/// The values in a config file, by clap argument ID.
#[derive(Debug, Default)]
pub(super) struct ConfigFile(BTreeMap<String, Vec<String>>);

impl ConfigFile {
    /// Reads the given config file, or the default one if it exists.
    pub(super) fn read(given: Option<&Path>, reader: Reader) -> Result<Self, CliError> {
        let path = given.unwrap_or(Path::new(DEFAULT_PATH));
        match file::read(path, LIMIT) {
            Ok(text) => Self::parse(&text, reader).map_err(|(line, error)| {
                let remark = file::remark(&text);
                CliError::Usage(format!("{}{remark}, line {line}: {error}", path.display()))
            }),
            Err(error) if given.is_none() && error.kind() == io::ErrorKind::NotFound => {
                Ok(Self::default())
            }
            Err(error) => Err(CliError::Usage(format!(
                "cannot read the config file {}: {error}",
                path.display()
            ))),
        }
    }

    /// Parses a config file. An error includes its line number.
    pub(super) fn parse(text: &str, reader: Reader) -> Result<Self, (usize, String)> {
        let line = |at: usize| text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
        let table = Document::parse(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            // The parser takes `none` or an address without quotes for a misspelt number.
            let advice = "write key = value, with text quoted and true or false in lower case";
            (line(offset), format!("{}; {advice}", error.message()))
        })?;

        let known = keys();
        let mut settings = BTreeMap::new();
        for (name, item) in table.iter() {
            // A client keeps the other known settings unvalidated, because commands such as
            // `weft token` read them.
            let is_checked = reader == Reader::Router || CLIENT_KEYS.contains(&name);
            match setting(&known, name, item.as_value(), is_checked) {
                Ok(setting) => settings.extend([setting]),
                Err(_) if !is_checked => {}
                Err(error) => {
                    let span = table.key(name).and_then(Key::span);
                    return Err((line(span.unwrap_or_default().start), error));
                }
            }
        }
        Ok(Self(settings))
    }

    /// Returns the words of a setting, by its key in the file.
    pub(super) fn get(&self, key: &str) -> Option<&[String]> {
        self.0.get(&key.replace('-', "_")).map(Vec::as_slice)
    }

    /// Makes the config file's values the defaults of the corresponding arguments of `command`.
    pub(super) fn apply(&self, command: Command) -> Command {
        let set = |arg: Arg| match self.0.get(arg.get_id().as_str()) {
            Some(values) => arg.default_values(values.clone()),
            None => arg,
        };
        let mut command = command.mut_args(set);
        for name in COMMANDS {
            command = command.mut_subcommand(name, |subcommand| subcommand.mut_args(set));
        }
        command
    }
}

/// Returns the valid keys, each with its argument.
pub(super) fn keys() -> BTreeMap<String, Arg> {
    let command = Args::command();
    let launch = command
        .find_subcommand("launch")
        .into_iter()
        .flat_map(Command::get_arguments);
    let mut keys = BTreeMap::new();
    for arg in command.get_arguments().chain(launch) {
        // `peers` is positional, and has no flag.
        let key = arg.get_long().unwrap_or(arg.get_id().as_str());
        if !CLI_ONLY_FLAGS.contains(&key) {
            keys.insert(key.to_owned(), arg.clone());
        }
    }
    keys
}

/// Returns the error message for an unknown key, with the closest known key as a suggestion.
fn unknown<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let similar = known.map(|known| (strsim::jaro(name, known), known));
    let advice = match similar.max_by(|(one, _), (two, _)| one.total_cmp(two)) {
        Some((similarity, nearest)) if similarity > SIMILAR => format!("did you mean '{nearest}'?"),
        Some(_) | None => "valid keys are the flag names in `weft launch --help`.".to_owned(),
    };
    format!(
        "unknown setting '{name}'; {advice} If it is from a newer version of Weft, remove it or \
         install that version"
    )
}

/// Returns the argument ID and the words of a line of the file.
fn setting(
    known: &BTreeMap<String, Arg>,
    name: &str,
    value: Option<&Value>,
    is_checked: bool,
) -> Result<(String, Vec<String>), String> {
    let Some(arg) = known.get(name) else {
        return Err(unknown(name, known.keys().map(String::as_str)));
    };
    let Some(mut values) = value.and_then(|value| words(arg, value)) else {
        return Err(format!(
            "'{name}' must be a string, integer, boolean or list"
        ));
    };
    if is_switch(arg) {
        let is_on = switch(&values.join(","));
        let is_on = is_on.map_err(|_| format!("'{name}' must be true or false"))?;
        values = vec![is_on.to_string()];
    } else if is_checked {
        meaning(arg, &values).map_err(|error| CliError::usage(&error).to_string())?;
    }
    Ok((arg.get_id().to_string(), values))
}

/// Converts a TOML value to command-line words: one for a scalar, or one per list element.
fn words(arg: &Arg, value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(text) => Some(flags::values(arg, text.value())),
        Value::Integer(number) => Some(vec![number.value().to_string()]),
        Value::Boolean(switch) => Some(vec![switch.value().to_string()]),
        Value::Array(elements) => {
            let words = elements.iter().map(|element| words(arg, element));
            Some(words.collect::<Option<Vec<_>>>()?.concat())
        }
        Value::Float(_) | Value::Datetime(_) | Value::InlineTable(_) => None,
    }
}

pub(super) fn is_switch(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::SetTrue)
}

/// Whether two spellings of a setting mean the same. No words stand for its default.
pub(super) fn is_same(key: &str, one: &[String], other: &[String]) -> bool {
    let parsed = |values| meaning(keys().get(key)?, values).ok();
    one == other || parsed(one).is_some_and(|one| parsed(other) == Some(one))
}

/// Returns the flags and the socket of a router that has no other setting than this one.
fn meaning(arg: &Arg, values: &[String]) -> Result<(Box<Launch>, PathBuf), clap::Error> {
    let typed = values.iter().filter_map(|value| match arg.get_long() {
        Some(flag) if is_switch(arg) => (switch(value) == Ok(true)).then(|| format!("--{flag}")),
        Some(flag) => Some(format!("--{flag}={value}")),
        None => Some(value.clone()),
    });
    let line = ["weft", "launch"].map(str::to_owned).into_iter();
    // An invalid environment variable must not be blamed on the file.
    let ignore_env = |arg: Arg| arg.env(Resettable::Reset);
    let command = Args::command()
        .mut_args(ignore_env)
        .mut_subcommand("launch", |launch| launch.mut_args(ignore_env));
    let args = Args::from_arg_matches(&command.try_get_matches_from(line.chain(typed))?)?;
    let args::Command::Launch { flags, .. } = args.command else {
        unreachable!("the line begins with `weft launch`");
    };
    Ok((flags, args.socket))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::parse;

    /// Parses `weft launch` with this config file and these arguments.
    fn launch(file: &str, arguments: &str) -> Launch {
        let settings = ConfigFile::parse(file, Reader::Router).unwrap();
        let arguments = ["weft", "launch"]
            .into_iter()
            .chain(arguments.split_whitespace())
            .map(OsString::from);
        let command = parse(arguments, &settings).unwrap().command;
        let args::Command::Launch { flags: launch, .. } = command else {
            panic!("{command:?}")
        };
        *launch
    }

    #[test]
    fn the_flags_of_launch_are_settings() {
        let file = r#"
            nickname = "web1"
            listen = "10.0.0.1"
            port = 7000
            vxlan-port = 4789
            secret-file = "/etc/weft/secret"
            trusted-subnets = ["10.0.0.0/8", "fd00::/64"]
            range = "none"
            ipv6-prefix = "fd00:32::/96"
            init = "consensus=3"
            vni = 9
            no-fastpath = true
            native-routing = "eth0"
            no-sleeve = true
            capture = "pcap"
            cipher = "chacha20-poly1305"
            mtu = 1400
            no-discovery = true
            no-dns = true
            site = "west"
            gateway = true
            bridge = "br9"
            state-dir = "/s"
            socket = "/x.sock"
            metrics = "none"
            log = "weft=debug"
            log-format = "json"
            peers = ["host2", "quic://far"]
        "#;
        let found = launch(file, "");
        assert_eq!(found.nickname.unwrap().as_str(), "web1");
        assert_eq!(found.cipher, weft_router::config::Cipher::ChaCha20Poly1305);
        assert_eq!(
            (found.router.port, found.router.vxlan_port),
            (7000, Some(4789))
        );
        assert_eq!((found.trusted_subnets.len(), found.peers.len()), (2, 2));
        assert_eq!(
            found
                .native_routing
                .map(|interface| interface.to_string())
                .as_deref(),
            Some("eth0")
        );
        assert!(found.no_fastpath && found.no_sleeve && found.no_discovery && found.gateway);
        assert_eq!(
            (
                found.mtu.unwrap().get(),
                found.site.as_str(),
                found.logging.log.to_string().as_str()
            ),
            (1400, "west", "weft=debug")
        );
    }

    #[test]
    fn a_flag_wins_over_the_file() {
        let file = "port = 7000\npeers = [\"host2\", \"host3\"]\nmtu = 1400";
        let found = launch(file, "--port 8000 host4");
        assert_eq!((found.router.port, found.mtu.unwrap().get()), (8000, 1400));
        assert_eq!(
            found
                .peers
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            ["host4:6783"]
        );
    }

    #[test]
    fn other_commands_find_the_router_by_the_file() {
        let settings = ConfigFile::parse(
            "socket = \"/x.sock\"\nstate-dir = \"/s\"\npeers = [\"host2\"]",
            Reader::Client,
        )
        .unwrap();
        let parsed = |line: &str| parse(line.split(' ').map(OsString::from), &settings);
        assert_eq!(parsed("weft status").unwrap().socket, Path::new("/x.sock"));
        let args::Command::Reset { router, .. } = parsed("weft reset").unwrap().command else {
            panic!()
        };
        assert_eq!(router.state_dir, Path::new("/s"));
        assert!(
            parsed("weft forget").is_err(),
            "the peers in the file are not those of this command"
        );
    }

    #[test]
    fn only_the_router_refuses_the_keys_and_values_of_a_newer_version() {
        for newer in [
            "uplink-colour = 'red'",
            "cipher = 'aegis'",
            "mtu = 1.5",
            "[limits]\nflows = 1",
        ] {
            let file = format!("socket = '/x.sock'\n{newer}");
            assert_eq!(ConfigFile::parse(&file, Reader::Router).unwrap_err().0, 2);
            let settings = ConfigFile::parse(&file, Reader::Client).unwrap();
            let args = parse(["weft", "reset"].map(OsString::from), &settings).unwrap();
            assert_eq!(args.socket, Path::new("/x.sock"));
        }
        assert!(ConfigFile::parse("bridge = 'a/b'", Reader::Client).is_err());
    }

    #[test]
    fn errors_have_a_line_number_and_a_suggestion() {
        for (file, line, said) in [
            (
                "port = 7000\ntrusted_subnet = \"10.0.0.0/8\"",
                2,
                "did you mean 'trusted-subnets'?",
            ),
            ("\n\npeer = \"host2\"", 3, "did you mean 'peers'?"),
            ("output = \"json\"", 1, "unknown setting 'output'"),
            ("xyzzy = 1", 1, "weft launch --help"),
            ("# a comment\nport = 70000", 2, "70000"),
            ("port = [1, 2]", 1, "cannot be used multiple times"),
            ("range = \"10.32.0.1/12\"", 1, "did you mean 10.32.0.0/12?"),
            ("gateway = \"paris\"", 1, "'gateway' must be true or false"),
            (
                "mtu = 1.5",
                1,
                "'mtu' must be a string, integer, boolean or list",
            ),
            (
                "[peers]\nhost2 = true",
                1,
                "'peers' must be a string, integer, boolean or list",
            ),
            ("peers = [\"a/b\"]", 1, "a/b"),
            ("mtu = 1400\nmtu = 1500", 2, "duplicate key"),
            ("mtu: 1400", 1, ""),
        ] {
            let (at, error) = ConfigFile::parse(file, Reader::Router).unwrap_err();
            assert!(
                at == line && error.contains(said) && !error.contains('\n'),
                "{file:?}, line {at}: {error}"
            );
        }
    }
}

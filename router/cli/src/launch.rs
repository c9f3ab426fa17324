//! `weft launch`: turns the flags into a [`Config`] and runs the router.

mod reload;

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use ipnet::{IpNet, Ipv4Net};
use weft_api::ApiError;
use weft_gossip::{Keyring, TransportKind};
use weft_program::log::Log;

use super::{args::Launch, error::CliError, ports, secret};
use crate::config_file::{ConfigFile, DEFAULT_PATH, Reader};
use crate::exit_code::ExitCode;
use weft_router::config::{
    Config, ConfigError, Ipv6Addresses, Ipv6Prefix, Nickname, Ports, Range, parse_keyring,
};
use weft_router::daemon::{self, ConfigSource};
use weft_router::status::io::journal;
use weft_router::store::io as store;

pub(super) use reload::{Invocation, RELOADABLE};

/// The value of `--secret-file` for running without a cluster secret: any router can join, and
/// frames are unencrypted.
pub(super) const NONE: &str = "none";
const BARE: [&str; 2] = ["weft", "launch"];
/// The file beside the config file that has [`Config::forced_range`]. As a setting, it would be
/// copied to other hosts, and would keep version 0.1 from starting after a rollback.
pub(super) const FORCED_RANGE: &str = "forced-range";

/// Returns the value of `WEFT_SECRET`.
fn environment_secret() -> Result<Option<String>, CliError> {
    let secret = std::env::var_os("WEFT_SECRET").map(|secret| secret.into_string());
    secret
        .transpose()
        .map_err(|_| CliError::Usage("WEFT_SECRET is not valid UTF-8".to_owned()))
}

/// Returns the configuration of a launch without flags, from the given config file or the default
/// one.
pub(super) fn configured(file: Option<&Path>) -> Result<Config, CliError> {
    let (flags, socket) = flags_of(BARE, &ConfigFile::read(file, Reader::Router)?)?;
    Ok(Config {
        forced_range: forced_range(file),
        ..config(flags, socket, environment_secret()?)?
    })
}

/// Returns the configuration that these settings give, but does not read the secret.
pub(super) fn without_secret(settings: &ConfigFile) -> Result<Config, CliError> {
    let (mut flags, socket) = flags_of(BARE, settings)?;
    flags.secret_file = None;
    config(flags, socket, None)
}

/// Returns the flags and the socket that a line of `weft launch` has with these settings.
fn flags_of(
    words: impl IntoIterator<Item = impl Into<std::ffi::OsString>>,
    settings: &ConfigFile,
) -> Result<(Launch, PathBuf), CliError> {
    let args = crate::parse(words.into_iter().map(Into::into), settings)
        .map_err(|error| CliError::usage(&error))?;
    let crate::args::Command::Launch { flags, .. } = args.command else {
        return Err(CliError::Unexpected);
    };
    Ok((*flags, args.socket))
}

/// Reads [`FORCED_RANGE`] beside the given config file, or the default one.
fn forced_range(config: Option<&Path>) -> Option<Ipv4Net> {
    let config = config.unwrap_or(Path::new(DEFAULT_PATH));
    let text = fs::read_to_string(config.with_file_name(FORCED_RANGE)).ok()?;
    text.trim().parse().ok()
}

/// Why the service does not start if [`lacks_secret`].
pub(super) const NO_SECRET: &str = "/etc/weft/weft.toml has no 'secret-file', so any machine could \
                                    join: run `weft init` or `weft join`, or set it to \"none\" to \
                                    run unencrypted";

/// Whether the settings neither have a secret nor turn encryption off.
pub(super) fn lacks_secret(arguments: &Launch) -> Result<bool, CliError> {
    Ok(arguments.secret_file.is_none() && environment_secret()?.is_none())
}

/// Validates the settings, and checks them against the state and the host. It changes nothing.
pub(super) fn check(
    context: &mut super::Context<'_>,
    arguments: Launch,
) -> Result<ExitCode, CliError> {
    let mut config = config(arguments, context.socket.clone(), environment_secret()?)?;
    config.forced_range = forced_range(context.config.as_deref());
    crate::setup::check_service_can_read(context.config.as_deref())?;
    let mut lines = vec!["the configuration is valid".to_owned()];
    // Without the capability, the kernel refuses every trial.
    let kernel = |()| match has_cap_net_admin() {
        true => daemon::check_kernel(&config),
        false => Ok(Vec::new()),
    };
    match daemon::check(&config).and_then(kernel) {
        Ok(notes) => lines.extend(notes),
        Err(error) => match error.downcast::<ConfigError>() {
            Ok(refusal) => return Err(refusal.into()),
            Err(error) => lines.push(format!(
                "it was not checked against the state and the host: {error:#}"
            )),
        },
    }
    context.show(weft_api::Response::Done(lines))
}

/// Writes the guard routes of a booting host. They do not depend on the secret, which may not be
/// there yet.
pub(super) fn guard(mut arguments: Launch, socket: PathBuf) -> Result<ExitCode, CliError> {
    arguments.secret_file = None;
    daemon::guard(&config(arguments, socket, None)?)?;
    Ok(ExitCode::Done)
}

/// Runs the router until it exits.
pub(super) fn run(
    arguments: Box<Launch>,
    socket: PathBuf,
    invocation: Invocation,
) -> Result<ExitCode, CliError> {
    let secret = environment_secret()?;
    let secret_file = arguments
        .secret_file
        .clone()
        .filter(|path| path != Path::new(NONE));
    // The files that a reload reads again.
    let files = invocation
        .config_path
        .iter()
        .chain(&secret_file)
        .cloned()
        .collect();
    let exposed = secret_file.clone().filter(|path| is_world_readable(path));
    // `launch` answers `Request::Settings`, by which `weft init` adopts a router that was launched
    // by hand. It omits a `WEFT_SECRET` that the secret file overrides. An error in it fails only
    // that request.
    let used_secret = match arguments.secret_file {
        Some(_) => None,
        None => secret.clone(),
    };
    let launch = invocation.settings(used_secret).map_err(|error| {
        ApiError::failed(format!(
            "the router cannot describe its settings: {error:#}"
        ))
    });

    let logging = arguments.logging.clone();
    let mut config = config(*arguments, socket, secret.clone())?;
    config.forced_range = forced_range(invocation.config_path.as_deref());
    if config.secret.is_none()
        && std::env::var_os("WEAVE_PASSWORD").is_some_and(|value| !value.is_empty())
    {
        return Err(CliError::Usage(
            super::hints::weave::PASSWORD_IGNORED.to_owned(),
        ));
    }
    if !has_cap_net_admin() {
        return Err(anyhow::anyhow!(NEEDS_ROOT).into());
    }

    let log = Log::start(&logging, journal::keep);
    if let Some(file) = exposed {
        tracing::warn!(
            file = %file.display(),
            "the secret file is world-readable; run `chmod 600` on it"
        );
    }
    let read = move || {
        invocation
            .reload(secret.clone(), &log)
            .map_err(|error| ConfigError(error.to_string()))
    };
    let source = ConfigSource {
        files,
        secret_file,
        read_secret,
        launch,
        read: Box::new(read),
    };

    // A port in use is fatal only on the first launch; later ones report it as a problem. The
    // process that holds it is looked up now, because the router drops the capabilities for that
    // before it fails.
    let is_first = matches!(store::identity(&config.state_dir), Ok(None));
    let ports_in_use = if is_first {
        ports::in_use(&config)
    } else {
        Vec::new()
    };
    let Err(error) = daemon::run(config, source) else {
        return Ok(ExitCode::Done);
    };

    let is_addr_in_use = error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    if is_addr_in_use && let Some(port) = ports_in_use.first() {
        return Err(anyhow::anyhow!("{error:#}; {}; {}", port.message, port.remedy).into());
    }
    // A refused configuration exits with `ExitCode::Usage`, after which systemd does not restart
    // the router.
    match error.downcast::<ConfigError>() {
        Ok(refusal) => Err(refusal.into()),
        Err(error) => Err(CliError::Failed(error)),
    }
}

/// Returns the metrics page of an idle router with the default settings, from which
/// `weft reference` lists the metrics.
pub(super) fn idle_metrics() -> Result<String, CliError> {
    let words = ["weft", "launch", "--nickname", "idle"];
    let (flags, socket) = flags_of(words, &ConfigFile::default())?;
    Ok(daemon::idle_metrics(&config(flags, socket, None)?)?)
}

/// The message for a user who lacks the privileges to run a router.
pub(super) const NEEDS_ROOT: &str = "the router needs root, or CAP_NET_ADMIN and CAP_NET_RAW";

/// Whether this process has `CAP_NET_ADMIN`, which the router requires.
pub(super) fn has_cap_net_admin() -> bool {
    const CAP_NET_ADMIN: u32 = 12;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let held = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let held = held.and_then(|held| u64::from_str_radix(held.trim(), 16).ok());
    // If `/proc` does not say, the launch is attempted.
    held.is_none_or(|held| held & (1 << CAP_NET_ADMIN) != 0)
}

/// Builds the configuration; `secret` is the value of `WEFT_SECRET`.
fn config(launch: Launch, socket: PathBuf, secret: Option<String>) -> Result<Config, CliError> {
    let router = launch.router;
    let mut peers = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    for peer in launch.peers {
        if seen.insert(peer.clone()) {
            peers.push(peer);
        }
    }

    let config = Config {
        nickname: launch.nickname.map_or_else(host_name, Ok)?,
        listen: launch.listen.filter(|address| !address.is_unspecified()),
        ports: Ports::new(router.port, router.vxlan_port)?,
        vni: launch.vni,
        secret: keyring(launch.secret_file, secret)?,
        cluster_id: launch.cluster_id,
        trusted_subnets: launch.trusted_subnets.iter().map(IpNet::trunc).collect(),
        limits: weft_fastpath::PortLimits {
            multicast: launch.multicast_limit,
            broadcast: launch.broadcast_limit,
            arp: launch.arp_limit,
            dns: launch.dns_limit,
            macs: launch.mac_limit,
        },
        dns_pending_limit: launch.dns_pending_limit,
        uplink_rate: launch.uplink_rate,
        downlink_rate: launch.downlink_rate,
        routed_subnets: launch.routed_subnets.iter().map(IpNet::trunc).collect(),
        route_masquerade: !launch.no_route_masquerade,
        range: launch.range.0,
        former_range: launch.former_range,
        forced_range: None,
        ipv6: ipv6(launch.ipv6_prefix, launch.range)?,
        init: launch.init,
        remove_after: launch.remove_after.map(|after| after.0),
        fastpath: !launch.no_fastpath,
        flow_cache: launch.flow_cache,
        native_routing: launch.native_routing,
        sleeve: !launch.no_sleeve,
        capture: launch.capture,
        cipher: launch.cipher,
        threads: launch.threads,
        mtu: launch.mtu,
        dns: !launch.no_dns,
        discovery: !launch.no_discovery,
        managed: launch.managed,
        site: launch.site,
        gateway: launch.gateway,
        bridge: router.bridge,
        state_dir: router.state_dir,
        socket,
        metrics: launch.metrics.0,
        peers,
    };
    check_conflicts(&config)?;
    Ok(config)
}

/// Returns the keys in the secret file, or else in `secret`, the value of `WEFT_SECRET`.
/// `None` means that no secret is configured, and `Keyring::OPEN` that it is off on purpose. With
/// `None`, the router refuses to start.
fn keyring(file: Option<PathBuf>, secret: Option<String>) -> Result<Option<Keyring>, CliError> {
    let keyring = match (file, secret) {
        (Some(path), _) if path == Path::new(NONE) => Keyring::OPEN,
        (Some(path), _) => read_secret(&path)?,
        (None, Some(secret)) => {
            parse_keyring(&secret).map_err(|error| ConfigError(format!("WEFT_SECRET: {error}")))?
        }
        (None, None) => return Ok(None),
    };
    Ok(Some(keyring))
}

/// Rejects settings that are valid alone, but not together.
fn check_conflicts(config: &Config) -> Result<(), CliError> {
    let quic_peer = config
        .peers
        .iter()
        .find(|peer| peer.transport() == TransportKind::Quic);
    if !config.gateway
        && let Some(peer) = quic_peer
    {
        let text = format!(
            "{peer}: QUIC links require --gateway; add it, or specify the peer without quic://"
        );
        return Err(CliError::Usage(text));
    }
    for (flag, rate) in [
        ("--uplink-rate", config.uplink_rate),
        ("--downlink-rate", config.downlink_rate),
    ] {
        if rate.is_some() && !config.gateway {
            return Err(CliError::Usage(format!(
                "{flag} requires --gateway: only gateways have links to other sites; set it on \
                 those, and remove it here"
            )));
        }
    }
    if config.gateway && !config.sleeve {
        let text = "--gateway conflicts with --no-sleeve: traffic between sites uses sleeve";
        return Err(CliError::Usage(text.to_owned()));
    }
    // Native routing takes frames from the VXLAN device, delivers them through the sleeve port, and
    // recognizes container traffic by the range.
    if config.native_routing.is_some()
        && !(config.fastpath && config.sleeve && config.range.is_some())
    {
        let text = "--native-routing requires fastpath, sleeve and IPAM; remove --no-fastpath, \
                    --no-sleeve and '--range none'";
        return Err(CliError::Usage(text.to_owned()));
    }
    Ok(())
}

fn ipv6(prefix: Ipv6Prefix, range: Range) -> Result<Option<Ipv6Addresses>, CliError> {
    match (prefix.0, range.0) {
        (None, _) => Ok(None),
        (Some(prefix), Some(range)) => Ok(Some(Ipv6Addresses { prefix, range })),
        (Some(_), None) => {
            let text = "--ipv6-prefix requires a --range: IPv6 addresses are derived from \
                        allocated IPv4 addresses";
            Err(CliError::Usage(text.to_owned()))
        }
    }
}

pub(super) fn host_name() -> Result<Nickname, CliError> {
    let name = fs::read_to_string("/proc/sys/kernel/hostname")
        .context("cannot read the hostname; set --nickname")?;
    let name = name.trim();
    name.parse().map_err(|error| {
        CliError::Usage(format!(
            "the hostname '{name}' is not a valid nickname ({error}); set --nickname"
        ))
    })
}

fn is_world_readable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.mode() & libc::S_IROTH != 0)
}

pub(super) fn read_secret(path: &Path) -> Result<Keyring, ConfigError> {
    let shown = path.display();
    let text = weft_program::file::read(path, secret::FILE_LIMIT).map_err(|error| {
        let advice = if error.kind() == io::ErrorKind::PermissionDenied {
            "; the service reads it as the user `weft`: give it group weft and mode 640"
        } else if error.kind() == io::ErrorKind::NotFound {
            "; if it is lost, run `weft join` with a new token, or `weft init --secret-file BACKUP`"
        } else {
            ""
        };
        ConfigError(format!(
            "cannot read the secret file {shown}: {error}{advice}"
        ))
    })?;
    parse_keyring(&text)
        .map_err(|error| ConfigError(format!("invalid secret file {shown}: {error}")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};
    use weft_api::Token;
    use weft_router::config::{Capture, Cipher, Init};
    use weft_router::store::io::protection;

    fn parse(flags: &[&str], secret: Option<&str>) -> Result<Config, CliError> {
        let arguments = ["weft", "launch"].into_iter().chain(flags.iter().copied());
        let args = Args::try_parse_from(arguments).map_err(|error| CliError::usage(&error))?;
        let Command::Launch { flags: launch, .. } = args.command else {
            panic!("launch is launch")
        };
        config(*launch, args.socket, secret.map(str::to_owned))
    }

    #[test]
    fn without_flags_every_setting_has_its_documented_default() {
        let config = parse(&["--nickname", "host1"], None).unwrap();
        assert_eq!(config.nickname.as_str(), "host1");
        assert_eq!(config.listen, None);
        assert_eq!(
            config.ports,
            Ports {
                mesh: 6783,
                vxlan: 6784
            }
        );
        assert_eq!(config.secret, None);
        assert_eq!(config.range.unwrap().to_string(), "10.32.0.0/12");
        assert_eq!(config.ipv6, None);
        assert_eq!(config.init, Init::default());
        assert!(config.fastpath && config.sleeve && config.dns && config.discovery);
        assert!(!config.gateway);
        assert_eq!(
            (config.capture, config.cipher),
            (Capture::Auto, Cipher::Auto)
        );
        assert_eq!((config.threads, config.mtu), (None, None));
        assert_eq!(config.site.as_str(), "default");
        assert_eq!(config.bridge.as_str(), "weft");
        assert_eq!(config.state_dir, Path::new("/var/lib/weft"));
        assert_eq!(config.socket, Path::new("/run/weft/weft.sock"));
        assert_eq!(config.metrics.unwrap().to_string(), "127.0.0.1:6782");
        assert!(config.peers.is_empty());
    }

    #[test]
    fn every_flag_changes_its_setting() {
        let flags = "--nickname h --listen 10.0.0.1 --port 7000 --vxlan-port 4789 \
                     --trusted-subnets 10.0.0.0/8,fd00::1/64 --range none --init consensus=3 \
                     --no-fastpath --cipher aes-256-gcm --capture pcap --threads 4 --mtu 1400 \
                     --no-dns --no-discovery --site west --gateway --bridge br9 --state-dir /s \
                     --socket /x.sock --metrics none --log weft=debug --log-format json host2 \
                     host2:6783 [fd00::2]:7000 quic://far";
        let config = parse(&flags.split_whitespace().collect::<Vec<_>>(), None).unwrap();
        assert_eq!(config.listen.unwrap().to_string(), "10.0.0.1");
        assert_eq!(
            config.ports,
            Ports {
                mesh: 7000,
                vxlan: 4789
            }
        );
        assert_eq!(
            config.trusted_subnets,
            ["10.0.0.0/8".parse().unwrap(), "fd00::/64".parse().unwrap()]
        );
        assert_eq!(config.range, None);
        assert_eq!(config.init.to_string(), "consensus=3");
        assert!(!config.fastpath && !config.dns && !config.discovery);
        assert!(!parse(&["--no-sleeve"], None).unwrap().sleeve);
        assert!(parse(&["--no-sleeve", "--gateway"], None).is_err());
        assert!(config.gateway);
        assert_eq!(
            (config.capture, config.cipher),
            (Capture::Pcap, Cipher::Aes256Gcm)
        );
        assert_eq!(config.describe()["cipher"], "aes-256-gcm");
        assert_eq!(
            (config.threads.unwrap().get(), config.mtu.unwrap().get()),
            (4, 1400)
        );
        assert_eq!(
            (config.site.as_str(), config.bridge.as_str()),
            ("west", "br9")
        );
        assert_eq!(
            (config.state_dir.as_path(), config.socket.as_path()),
            (Path::new("/s"), Path::new("/x.sock"))
        );
        assert_eq!(config.metrics, None);
        let peers: Vec<String> = config.peers.iter().map(ToString::to_string).collect();
        assert_eq!(peers, ["host2:6783", "[fd00::2]:7000", "quic://far:6783"]);
    }

    #[test]
    fn the_report_has_the_settings_in_words() {
        let flags = [
            "--nickname",
            "h",
            "--trusted-subnets",
            "10.0.0.0/8",
            "--init",
            "consensus=3",
            "--mtu",
            "1400",
            "--native-routing",
            "eth0",
            "b",
        ];
        let words = parse(&flags, None).unwrap().describe();
        for (setting, value) in &words {
            assert!(!value.contains(['{', '(', '[']), "{setting}: {value}");
        }
        assert_eq!(words["ports"], "mesh 6783, VXLAN 6784");
        assert_eq!(words["native_routing"], "eth0");
        assert_eq!(
            (words["init"].as_str(), words["trusted_subnets"].as_str()),
            ("consensus=3", "10.0.0.0/8")
        );
    }

    #[test]
    fn a_peer_over_quic_needs_a_gateway() {
        let error = parse(&["--nickname", "h", "host2", "quic://far"], None).unwrap_err();
        assert_eq!(error.exit_code(), ExitCode::Usage);
        assert_eq!(
            error.to_string(),
            "quic://far:6783: QUIC links require --gateway; add it, or specify the peer without \
             quic://"
        );
    }

    #[test]
    fn a_link_rate_needs_a_gateway() {
        for flag in ["--uplink-rate", "--downlink-rate"] {
            let error = parse(&["--nickname", "h", flag, "20mbit"], None).unwrap_err();
            assert_eq!(error.exit_code(), ExitCode::Usage);
            assert!(
                error
                    .to_string()
                    .starts_with(&format!("{flag} requires --gateway")),
                "{error}"
            );
            assert!(parse(&["--nickname", "h", flag, "20mbit", "--gateway"], None).is_ok());
        }
    }

    #[test]
    fn ipv6_addresses_need_ipv4_addresses() {
        let flags = [
            "--nickname",
            "h",
            "--ipv6-prefix",
            "fd00:32::/96",
            "--range",
            "none",
        ];
        assert_eq!(
            parse(&flags[..4], None)
                .unwrap()
                .ipv6
                .unwrap()
                .prefix
                .to_string(),
            "fd00:32::/96"
        );
        let error = parse(&flags, None).unwrap_err();
        assert_eq!(error.exit_code(), ExitCode::Usage);
        assert!(error.to_string().contains("--range"), "{error}");
    }

    #[test]
    fn the_secret_is_read_from_the_file_or_the_environment() {
        let dir = weft_testbed::Directory::new();
        let path = dir.path().join("secret");
        let flag = ["--nickname", "h", "--secret-file", path.to_str().unwrap()];
        let [one, two] = [1, 2].map(|number| Token::Secret.write(&[number; 32]));
        fs::write(&path, format!("{one}\n")).unwrap();
        assert_eq!(
            parse(&flag, Some(&two)).unwrap().secret,
            parse_keyring(&one).ok()
        );
        assert_eq!(
            parse(&flag[..2], Some(&format!(" {two} "))).unwrap().secret,
            parse_keyring(&two).ok()
        );
        for bad in ["", "thought up"] {
            let error = parse(&flag[..2], Some(bad)).unwrap_err();
            assert_eq!(error.exit_code(), ExitCode::Usage);
            assert!(
                error.to_string().contains("weft secret generate"),
                "{error}"
            );
        }
        for content in [&b"\n"[..], b"", b"thought up", b"\xff\xfe", &[b'x'; 5000]] {
            fs::write(&path, content).unwrap();
            let error = parse(&flag, None).unwrap_err();
            assert_eq!(error.exit_code(), ExitCode::Usage);
            assert!(
                error.to_string().contains(path.to_str().unwrap()),
                "{error}"
            );
        }
        fs::remove_file(&path).unwrap();
        assert!(
            parse(&flag, None)
                .unwrap_err()
                .to_string()
                .contains("No such file")
        );
    }

    #[test]
    fn a_launch_needs_a_secret_or_the_word_none() {
        let dir = weft_testbed::Directory::new();
        let config = |flags: &str, secret: Option<&str>| {
            let flags = format!("--nickname h --state-dir {} {flags}", dir.path().display());
            parse(&flags.split_whitespace().collect::<Vec<_>>(), secret).unwrap()
        };
        let refusal = |flags| {
            protection::check(&config(flags, None))
                .err()
                .map(|error| error.0)
        };
        assert!(refusal("").unwrap().contains("`weft secret generate`"));
        assert_eq!(refusal("--secret-file none"), None);

        protection::record(&config("", Some(&Token::Secret.write(&[1; 32])))).unwrap();
        assert!(refusal("").unwrap().contains("was made with a secret"));
        assert_eq!(refusal("--secret-file none"), None);

        protection::record(&config("--secret-file none", None)).unwrap();
        assert!(refusal("").unwrap().contains("`weft secret generate`"));
    }

    #[test]
    fn invalid_values_are_usage_errors() {
        for flags in [
            "--port 0",
            "--port 65535",
            "--port x",
            "--vxlan-port 6783",
            "--range 10.32.0.1/12",
            "--range 10.0.0.0/30",
            "--ipv6-prefix fd00::/112",
            "--init paxos",
            "--init consensus=0",
            "--capture tap",
            "--cipher aes",
            "--native-routing a/b",
            "--native-routing eth0 --no-sleeve",
            "--native-routing eth0 --range none",
            "--threads 0",
            "--mtu 10",
            "--trusted-subnets x",
            "--listen host1",
            "--metrics x",
            "--bridge a/b",
            "--site a,b",
            "--log weft=loud",
            "--log loud",
            "--log weft=info,loud",
            "--log-format xml",
            "host:0",
            "fd00::1",
            "http://x",
            "--nickname=",
            "--frobnicate",
        ] {
            let mut flags: Vec<&str> = flags.split_whitespace().collect();
            if !flags[0].starts_with("--nickname") {
                flags.extend(["--nickname", "h"]);
            }
            let error = parse(&flags, None).unwrap_err();
            assert_eq!(error.exit_code(), ExitCode::Usage, "{flags:?}: {error}");
            assert!(!error.to_string().contains('\n'), "{error}");
        }
    }
}

//! The join token: the part of a member's configuration that a new host needs. It is no protocol, and does not expire.

mod schema;

use std::io::{self, IsTerminal, Read};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use nix::net::if_::InterfaceFlags;
use weft_api::{ConnectionState, Direction, Status, Token, Transport};
use weft_gossip::{ClusterId, Target};
use weft_router::config::Secret;

use super::settings::Settings;
use super::{Host, NONE};
use crate::config_file::ConfigFile;
use crate::{Context, error::CliError, exit_code::ExitCode, output::Output, peer};

/// The settings that must be the same on every host, with their defaults.
const FIXED: [(&str, &str); 4] =
    [("range", "10.32.0.0/12"), ("ipv6-prefix", NONE), ("vni", "6784"), ("ca", NONE)];
/// The settings that a new host inherits unless it has its own.
const INHERITED: [&str; 4] = ["port", "vxlan-port", "cipher", "mtu"];
/// The settings that describe the underlay of one site. Only a host of that site inherits them.
const OF_SITE: [&str; 2] = ["site", "trusted-subnets"];
/// The name prefixes of interfaces whose addresses other hosts cannot reach: the bridges of container runtimes.
const LOCAL_INTERFACES: [&str; 5] = ["docker", "br-", "cni", "podman", "virbr"];
/// The most addresses of this host, and of other hosts, in a token. More would make it hard to copy.
const ADDRESSES: usize = 3;
/// The maximum length of the text of a token, in bytes.
const LIMIT: usize = 16 << 10;

/// The content of a token. It has no `Debug`, so that the secret cannot be logged.
#[derive(PartialEq, Eq)]
pub(super) struct JoinToken {
    pub(super) cluster: ClusterId,
    /// The secret in use, then the others that the issuer accepts. `None` admits routers without a secret.
    secrets: Vec<Option<[u8; 32]>>,
    /// When the issuer's secret file was last written, since the Unix epoch.
    pub(super) secrets_written: Duration,
    settings: Settings,
    /// Routers of the issuer's site, each with whether it is a gateway.
    peers: Vec<(SocketAddr, bool)>,
}

/// Runs `weft token`.
pub(crate) fn print(context: &mut Context<'_>, config: Option<&Path>) -> Result<ExitCode, CliError> {
    let status = peer::status(context)?;
    let token = JoinToken::issue(&Host::read(config)?, &status)?.encode();
    if context.json {
        context.output.json(&serde_json::json!({ "token": token }))?;
    } else {
        context.output.text(&format!("{token}\n"))?;
    }
    Ok(ExitCode::Done)
}

impl JoinToken {
    fn issue(host: &Host, status: &Status) -> anyhow::Result<Self> {
        let shown = host.path.display();
        ensure!(
            host.setting("secret-file").is_some(),
            "{shown} sets no secret-file; a token is made from that file"
        );
        let secrets =
            host.secrets()?.with_context(|| format!("{} is missing", host.secret_file().display()))?;
        Secret::new(&secrets)
            .with_context(|| format!("invalid secret file {}", host.secret_file().display()))?;
        let key = |secret: &str| (secret != NONE).then(|| Token::Secret.read_key(secret)).transpose();
        let cluster =
            status.cluster_id.as_ref().context("this router belongs to no cluster yet; see `weft status`")?;
        let mut settings = Settings::default();
        for key in FIXED.map(|(key, _)| key).into_iter().chain(INHERITED).chain(OF_SITE) {
            if let Some(words) = host.config.get(key) {
                settings.set_list(key, words.to_vec());
            }
        }
        if let Some(mtu) = status.mtu {
            settings.set("mtu", mtu.to_string());
        }
        let port = host.setting("port").map_or(Ok(weft_gossip::DEFAULT_PORT), str::parse)?;
        let listen = host.setting("listen").map(str::parse::<IpAddr>).transpose()?;
        let own = listen
            .filter(|ip| !ip.is_unspecified())
            .map_or_else(|| own_addresses(status), |ip| Ok(vec![ip]))?;
        let own = own.into_iter().map(|ip| (SocketAddr::new(ip, port), status.peer.gateway));
        Ok(Self {
            cluster: cluster.parse()?,
            secrets: secrets.split_whitespace().map(key).collect::<Result<_, _>>()?,
            secrets_written: host.secrets_written(),
            settings,
            peers: own.chain(neighbours(status, port)).collect(),
        })
    }

    fn encode(&self) -> String {
        Token::Join.write(&weft_gossip::schema::encode(self))
    }

    /// Decodes the argument of `weft join`; `-` reads the token from stdin.
    pub(super) fn read(argument: &str, output: &mut Output) -> Result<Self, CliError> {
        if argument != "-" {
            return Self::decode(argument);
        }
        let mut text = String::new();
        let read = if io::stdin().is_terminal() {
            output.progress("Paste the output of `weft token`, and press Enter:");
            io::stdin().read_line(&mut text)
        } else {
            io::stdin().take(LIMIT as u64 + 1).read_to_string(&mut text)
        };
        read.context("cannot read the join token from stdin")?;
        Self::decode(&text)
    }

    /// Ignores whitespace, because terminals and mail programs break long lines.
    fn decode(text: &str) -> Result<Self, CliError> {
        if text.len() > LIMIT {
            return Err(CliError::Usage(format!(
                "the join token is longer than {LIMIT} bytes; copy only the output of `weft token`"
            )));
        }
        let bytes = Token::Join.read(&text.split_whitespace().collect::<String>())?;
        // The checksum is right, so a version of Weft has written these bytes.
        let too_new =
            "the join token is from a newer version of Weft; install the newer version on this host";
        weft_gossip::schema::decode(&bytes, LIMIT).map_err(|_| anyhow!(too_new).into())
    }

    /// Returns the lines for the secret file.
    pub(super) fn secrets(&self) -> String {
        let line =
            |key: &Option<[u8; 32]>| key.map_or_else(|| NONE.to_owned(), |key| Token::Secret.write(&key));
        self.secrets.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    /// Adds the cluster ID, the shared settings and the peers to the `flags` of a host whose config file is `file`.
    pub(super) fn complete(&self, flags: &mut Settings, file: &ConfigFile) -> anyhow::Result<()> {
        let own = |flags: &Settings, key: &str| flags.get(key).or(file.get(key)).map(|words| words.join(","));
        let shared = |key: &str| self.settings.get(key).map(|words| words.join(","));
        let id = self.cluster.to_string();
        ensure!(
            own(flags, "cluster-id").is_none_or(|own| own == id),
            "the token names another cluster ID, {id}"
        );
        flags.set("cluster-id", id);
        let is_member = file.get("cluster-id").is_some();
        for (key, default) in FIXED {
            let shared = shared(key).unwrap_or_else(|| default.to_owned());
            if let Some(own) = own(flags, key).filter(|own| *own != shared) {
                let advice =
                    if is_member { "; if the token is stale, get a new one with `weft token`" } else { "" };
                bail!("'{key}' must be the same on every host: the cluster has {shared}, not {own}{advice}");
            }
        }
        // A member may differ for a while, because the cluster's MTU changes on one host at a time.
        if let Some((own, shared)) = own(flags, "mtu").zip(shared("mtu")).filter(|_| !is_member) {
            ensure!(
                own == shared,
                "'mtu' must be the same on every host: the cluster has {shared}, not {own}"
            );
        }
        let site = shared("site").unwrap_or_else(|| "default".to_owned());
        let is_same_site = own(flags, "site").is_none_or(|own| own == site);
        // A host that is set up keeps its settings, whatever the issuer has changed since.
        if !is_member {
            let of_site = OF_SITE.into_iter().filter(|_| is_same_site);
            for key in FIXED.map(|(key, _)| key).into_iter().chain(INHERITED).chain(of_site) {
                if let Some(words) = self.settings.get(key).filter(|_| own(flags, key).is_none()) {
                    flags.set_list(key, words.to_vec());
                }
            }
        }
        if flags.get("peers").is_none() {
            let is_gateway = own(flags, "gateway").is_some_and(|gateway| gateway == "true");
            let targets = self.targets(is_same_site, is_gateway);
            // A member has its own peers, so it can take the secrets from a token of any site.
            flags.set_list("peers", if is_member { targets.unwrap_or_default() } else { targets? });
        }
        Ok(())
    }

    fn targets(&self, is_same_site: bool, is_gateway: bool) -> anyhow::Result<Vec<String>> {
        if is_same_site {
            ensure!(!self.peers.is_empty(), "the token has no address; name a peer after the token");
            return Ok(self.peers.iter().map(|(address, _)| Target::tcp(*address).to_string()).collect());
        }
        ensure!(
            is_gateway,
            "the token is from another site: add --gateway for the first host of a site, and use that host's token \
             for the others"
        );
        let gateways = self.peers.iter().filter(|(_, is_gateway)| *is_gateway);
        let targets: Vec<String> = gateways.map(|(address, _)| Target::quic(*address).to_string()).collect();
        ensure!(
            !targets.is_empty(),
            "the token's site has no gateway: run `weft init --gateway` on a host there, and use its token"
        );
        Ok(targets)
    }
}

/// Returns the underlay addresses of this host, those of IPv4 first. The new host keeps the ones that answer.
fn own_addresses(status: &Status) -> anyhow::Result<Vec<IpAddr>> {
    let published = status.published.iter().map(|service| service.address.to_string());
    let vips: Vec<String> =
        published.chain(status.egress.iter().map(|egress| egress.address.to_string())).collect();
    let mut addresses = Vec::new();
    for interface in nix::ifaddrs::getifaddrs().context("cannot list the addresses of this host")? {
        let name = &interface.interface_name;
        let is_local =
            *name == status.bridge || LOCAL_INTERFACES.iter().any(|prefix| name.starts_with(prefix));
        let is_up = interface.flags.contains(InterfaceFlags::IFF_UP);
        let Some(address) = interface.address.filter(|_| is_up && !is_local) else { continue };
        let four = address.as_sockaddr_in().map(|address| address.ip()).filter(|ip| !ip.is_link_local());
        let six =
            address.as_sockaddr_in6().map(|address| address.ip()).filter(|ip| !ip.is_unicast_link_local());
        addresses.extend(four.map(IpAddr::V4).or(six.map(IpAddr::V6)));
    }
    addresses.retain(|ip| !ip.is_loopback() && !vips.contains(&ip.to_string()));
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses.truncate(ADDRESSES);
    Ok(addresses)
}

/// Returns some connected routers of this site, gateways first, so that the token outlives the host that printed it.
fn neighbours(status: &Status, port: u16) -> Vec<(SocketAddr, bool)> {
    let mut found = Vec::new();
    for connection in &status.connections {
        let Ok(mut address) = connection.address.parse::<SocketAddr>() else { continue };
        if connection.state != ConnectionState::Established || connection.transport != Transport::Tcp {
            continue;
        }
        if connection.direction == Direction::Inbound {
            address.set_port(port); // The peer has dialled from an ephemeral port.
        }
        let peer = status.peers.iter().find(|peer| Some(&peer.name) == connection.peer.as_ref());
        found.push((address, peer.is_some_and(|peer| peer.gateway)));
    }
    found.sort_by_key(|(_, is_gateway)| !is_gateway);
    found.truncate(ADDRESSES);
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::settings::tests::given;

    fn token(flags: &str, has_gateway: bool) -> JoinToken {
        let peers = [("192.0.2.1:6783", false), ("192.0.2.2:6783", has_gateway)];
        JoinToken {
            cluster: ClusterId::from_bytes([0xab; 16]),
            secrets: vec![Some([7; 32])],
            secrets_written: Duration::ZERO,
            settings: given(flags),
            peers: peers.map(|(address, is_gateway)| (address.parse().unwrap(), is_gateway)).into(),
        }
    }

    fn complete(token: &JoinToken, flags: &str) -> Result<Settings, String> {
        let mut settings = given(flags);
        let token = JoinToken::decode(&token.encode()).map_err(|error| error.to_string())?;
        token.complete(&mut settings, &ConfigFile::default()).map_err(|error| error.to_string())?;
        assert_eq!(settings.remove("cluster-id"), Some(vec!["ab".repeat(16)]));
        Ok(settings)
    }

    #[test]
    fn a_host_inherits_the_shared_settings_and_another_site_not_those_of_the_underlay() {
        let token = token("--range 10.48.0.0/16 --site paris --mtu 8000 --trusted-subnets 10.0.0.0/8", true);
        let same = "--range 10.48.0.0/16 --site paris --mtu 8000 --trusted-subnets 10.0.0.0/8 \
                    192.0.2.1:6783 192.0.2.2:6783";
        assert_eq!(complete(&token, ""), Ok(given(same)));
        assert!(complete(&token, "--mtu 1400").unwrap_err().contains("the cluster has 8000, not 1400"));
        let other = "--range 10.48.0.0/16 --site office --gateway";
        assert_eq!(complete(&token, other), Ok(given(&format!("{other} --mtu 8000 quic://192.0.2.2:6783"))));
        assert_eq!(
            complete(&token, "--site office office1"),
            Ok(given("--range 10.48.0.0/16 --mtu 8000 --site office office1"))
        );
    }

    #[test]
    fn flags_that_cannot_work_in_the_cluster_are_refused() {
        let ca = format!("--ca {}", Token::CaPublicKey.write(&[9; 32]));
        for (flags, reason) in [
            ("--range 10.48.0.0/16", "the cluster has 10.32.0.0/12, not 10.48.0.0/16"),
            ("--ca none", "'ca' must be the same"),
            ("--site office", "add --gateway"),
            ("--site office --gateway", "has no gateway"),
        ] {
            let error = complete(&token(&ca, false), flags).unwrap_err();
            assert!(error.contains(reason), "{flags}: {error}");
        }
    }

    #[test]
    fn the_defaults_of_the_fixed_settings_are_those_of_the_flags() {
        let keys = crate::config_file::keys();
        for (key, default) in FIXED {
            assert!(keys[key].get_default_values().iter().all(|value| value == default), "{key}");
        }
    }

    #[test]
    fn a_damaged_token_is_refused_and_never_repeated() {
        let text = token("", false).encode();
        assert!(JoinToken::decode(&format!(" {}\n{}\n", &text[..80], &text[80..])).is_ok());
        for damaged in
            [&text[..text.len() - 1], &text[..100], &text.replacen("07", "08", 1), &format!("{text}…")]
        {
            let error = JoinToken::decode(damaged).err().unwrap().to_string();
            assert!(error.contains("join token") && !error.contains("0707"), "{error}");
        }
    }
}

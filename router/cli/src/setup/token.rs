//! The join token: a key that admits a host for a while, and the settings and addresses that the
//! host needs.

pub(super) mod command;
mod paste;
mod schema;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;
use std::slice::from_ref;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use weft_api::{IssuedToken, Request, Response, Sensitive, Status, Token, TokenError};
use weft_gossip::schema::Schema;
use weft_gossip::{ClusterId, DEFAULT_PORT, Keyring, Target, TokenKey, TokenRefusal, TokenTerms};
use weft_program::file::read_argument;
use weft_router::config::parse_keyring;

use super::settings::Settings;
use super::{Host, NONE, secrets};
use crate::args::NewToken;
use crate::config_file::{ConfigFile, is_same};
use crate::{Context, error::CliError, output::Output, peer};

/// The settings that must be the same on every host, with their defaults. A token omits what its
/// issuer has not set, so these must equal the defaults of `weft launch`.
const FIXED: [(&str, &str); 3] = [
    ("range", "10.32.0.0/12"),
    ("ipv6-prefix", NONE),
    ("vni", "6784"),
];
/// The settings that a new host inherits unless it has its own.
const INHERITED: [&str; 4] = ["port", "vxlan-port", "cipher", "mtu"];
/// The settings that describe the underlay of one site. Only a host of that site inherits them.
const OF_SITE: [&str; 2] = ["site", "trusted-subnets"];
/// How long a token admits hosts without `--ttl`.
const DEFAULT_TTL: Duration = Duration::from_hours(1);
/// The maximum length of the text of a token, in bytes.
const LIMIT: usize = 16 << 10;

/// The content of a token. It has no `Debug`, so that it cannot be logged.
#[derive(PartialEq, Eq)]
pub(super) struct JoinToken {
    pub(super) cluster: ClusterId,
    /// The keys for the secret file. They are public keys, unless the token is for an admin.
    pub(super) keyring: Keyring,
    /// The token's own key, once for each cluster secret that certifies it: one, or up to two
    /// during a rotation.
    keys: Vec<TokenKey>,
    settings: Settings,
    peers: Vec<Contact>,
}

/// A router that a new host may dial.
#[derive(PartialEq, Eq)]
struct Contact {
    address: SocketAddr,
    /// Whether it is a gateway of the issuer's site.
    is_gateway: bool,
    /// Its site, if that is not the issuer's.
    site: Option<String>,
}

/// Returns the keys of all settings that a token carries.
fn shared_keys() -> impl Iterator<Item = &'static str> {
    let fixed = FIXED.into_iter().map(|(key, _)| key);
    fixed.chain(INHERITED).chain(OF_SITE)
}

/// Returns the content of a token's text. Mail programs break long lines, and quote them with `>`.
fn bytes_of(text: &str) -> Result<Vec<u8>, TokenError> {
    Token::Join.read(&text.replace(|c: char| c.is_whitespace() || c == '>', ""))
}

/// Decodes any bytes as the text and as the content of a join token.
///
/// # Panics
/// If a token does not read back as itself, which is a bug.
#[doc(hidden)]
pub fn fuzz_token(bytes: &[u8]) {
    for text in [
        String::from_utf8_lossy(bytes).into_owned(),
        Token::Join.write(bytes),
    ] {
        let Ok(token) = JoinToken::decode(&text) else {
            continue;
        };
        let _ = token.check_time(Duration::from_secs(1 << 31));
        let _ = token.complete(&mut Settings::default(), &ConfigFile::default(), false);
        let encoded = weft_gossip::schema::encode(&token);
        assert!(weft_gossip::schema::decode(&encoded, usize::MAX) == Ok(token));
    }
}

impl JoinToken {
    fn issue(context: &Context<'_>, new: &NewToken) -> Result<Self, CliError> {
        let status = peer::status(context)?;
        let host = Host::running(context)?;
        let key_file = new.signing.read()?;
        let ttl_ms =
            u64::try_from(new.ttl.map_or(DEFAULT_TTL, |ttl| ttl.0).as_millis()).unwrap_or(u64::MAX);
        let request = Request::TokenIssue {
            ttl_ms,
            reusable: new.reusable,
            admin: new.admin,
        };
        let Response::Token(issued) = context.call(&key_file.wrap(request))? else {
            return Err(CliError::Unexpected);
        };

        let mut keyring = parse_keyring(&issued.keyring.0)?;
        if new.admin {
            // The router returns public keys, so the secrets come from a file.
            let own = match &key_file.0 {
                Some(text) => Some(parse_keyring(text)?),
                None => host.keyring()?,
            };
            if let Some(own) = own {
                keyring = secrets::with_secrets(keyring, own);
            }
            if !secrets::is_secret(keyring.current) {
                return Err(anyhow!(
                    "{} does not have the secret that the router uses",
                    host.secret_file().display()
                )
                .into());
            }
        }
        Ok(Self::assemble(&host, &status, keyring, issued)?)
    }

    fn assemble(
        host: &Host,
        status: &Status,
        keyring: Keyring,
        issued: IssuedToken,
    ) -> anyhow::Result<Self> {
        let cluster = status
            .cluster_id
            .as_ref()
            .context("this router belongs to no cluster yet; see `weft status`")?;
        let mut settings = Settings::default();
        for key in shared_keys() {
            if let Some(words) = host.config.get(key) {
                settings.set_list(key, words.to_vec());
            }
        }
        // The issuer may have its MTU from the cluster, and none in its config file.
        if let Some(mtu) = status.mtu {
            settings.set("mtu", mtu.to_string());
        }

        let near = issued
            .this_site
            .into_iter()
            .map(|(address, is_gateway)| Contact {
                address,
                is_gateway,
                site: None,
            });
        let far = issued
            .other_sites
            .into_iter()
            .map(|(site, address)| Contact {
                address,
                is_gateway: false,
                site: Some(site),
            });
        let keys = issued
            .keys
            .iter()
            .map(|key| hex::decode(&key.0))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            cluster: cluster.parse()?,
            keyring,
            keys: Schema::from_wire(keys)?,
            settings,
            peers: near.chain(far).collect(),
        })
    }

    /// Returns the token's ID and validity. `keys` is never empty: decoding rejects that.
    fn terms(&self) -> TokenTerms {
        self.keys[0].terms()
    }

    /// Checks the token against `clock`, the Unix time on this host.
    pub(super) fn check_time(&self, clock: Duration) -> anyhow::Result<()> {
        match self.terms().check(clock.as_secs()) {
            Ok(()) => Ok(()),
            Err(error @ TokenRefusal::NotYetValid { .. }) => {
                bail!("{error}; correct the clock of this host or of the admin")
            }
            Err(error) => bail!(
                "{error}; get a new one with `weft token`, or if it is new, correct the clock of \
                 this host or of the admin"
            ),
        }
    }

    /// Returns the token's keys, as the router takes them.
    pub(super) fn keys(&self) -> Vec<Sensitive> {
        self.keys
            .iter()
            .map(|key| Sensitive(hex::encode(key.to_wire())))
            .collect()
    }

    fn encode(&self) -> String {
        Token::Join.write(&weft_gossip::schema::encode(self))
    }

    /// Decodes the argument of `weft join`; `-` reads the token from stdin.
    pub(super) fn read(argument: &str, output: &mut Output) -> Result<Self, CliError> {
        if argument != "-" {
            return Self::decode(argument);
        }
        let text = if io::stdin().is_terminal() {
            output.progress("Paste the output of `weft token`, and press Enter:");
            let prompt = || output.progress("Paste the rest of the token, or press Enter:");
            paste::read(io::stdin().as_fd(), |text| bytes_of(text).is_ok(), prompt)
        } else {
            read_argument(Path::new(argument), LIMIT)
        };
        Self::decode(&text.context("cannot read the join token from stdin")?)
    }

    fn decode(text: &str) -> Result<Self, CliError> {
        if text.len() > LIMIT {
            return Err(CliError::Usage(format!(
                "the join token is longer than {LIMIT} bytes; copy only the output of `weft token`"
            )));
        }
        let bytes = bytes_of(text)?;
        // The checksum is right, so a version of Weft has written these bytes.
        let too_new = "the join token is from a newer version of Weft; install the newer version \
                       on this host";
        weft_gossip::schema::decode(&bytes, LIMIT).map_err(|_| anyhow!(too_new).into())
    }

    /// Adds the shared settings to the `flags` of a host whose config file is `file`. Returns the
    /// addresses for the first contact, unless the flags name peers. `is_member` says whether the
    /// host is already set up, whatever its role.
    pub(super) fn complete(
        &self,
        flags: &mut Settings,
        file: &ConfigFile,
        is_member: bool,
    ) -> anyhow::Result<Vec<String>> {
        let own = |flags: &Settings, key: &str| {
            flags
                .get(key)
                .or(file.get(key))
                .map(|words| words.join(","))
        };
        let shared = |key: &str| self.settings.get(key).map(|words| words.join(","));
        let differs = |key: &str, shared: &String| {
            own(flags, key).filter(|own| !is_same(key, from_ref(own), from_ref(shared)))
        };

        let id = self.cluster.to_string();
        ensure!(
            differs("cluster-id", &id).is_none(),
            "the token names another cluster ID, {id}"
        );
        for (key, default) in FIXED {
            let shared = shared(key).unwrap_or_else(|| default.to_owned());
            if let Some(own) = differs(key, &shared) {
                let advice = if is_member {
                    "; if the token is stale, get a new one with `weft token`"
                } else {
                    ""
                };
                bail!(
                    "'{key}' must be the same on every host: the cluster has {shared}, not \
                     {own}{advice}"
                );
            }
        }
        // A host that is set up may differ, because the MTU is changed on one host at a time.
        if !is_member
            && let Some(shared) = shared("mtu")
            && let Some(own) = differs("mtu", &shared)
        {
            bail!("'mtu' must be the same on every host: the cluster has {shared}, not {own}");
        }

        let site = shared("site").unwrap_or_else(|| "default".to_owned());
        let other_site = own(flags, "site").filter(|own| *own != site);
        // A host that is set up keeps its settings, whatever the issuer has changed since.
        if !is_member {
            let others = self.peers.iter().filter_map(|peer| peer.site.as_ref());
            let sites = BTreeSet::from_iter(others.chain([&site]));
            if let Some(own) = other_site.as_ref().filter(|own| !sites.contains(own))
                && let Some(like) = sites.iter().find(|site| site.eq_ignore_ascii_case(own))
            {
                bail!("the cluster has a site '{like}', not '{own}'; write --site {like}");
            }
            for key in shared_keys() {
                let applies = other_site.is_none() || !OF_SITE.contains(&key);
                if applies
                    && own(flags, key).is_none()
                    && let Some(words) = self.settings.get(key)
                {
                    flags.set_list(key, words.to_vec());
                }
            }
        }

        if let Some(peers) = flags.get("peers") {
            let peers = peers.iter().map(|peer| self.with_port(peer)).collect();
            flags.set_list("peers", peers);
            return Ok(Vec::new());
        }
        let is_gateway = own(flags, "gateway").is_some_and(|gateway| gateway == "true");
        let targets = self.targets(other_site.as_ref(), is_gateway);
        // A host that is set up has its own peers, so it can take the keys from any site's token.
        if is_member {
            Ok(targets.unwrap_or_default())
        } else {
            targets
        }
    }

    /// Gives a peer without a port the one that the token has for it, or else the issuer's.
    fn with_port(&self, peer: &str) -> String {
        let mut addresses = self.peers.iter().map(|contact| contact.address);
        let known = addresses.find(|address| peer.parse() == Ok(address.ip()));
        let issuer = || self.settings.get("port")?.first()?.parse().ok();
        let port = known.map(|address| address.port()).or_else(issuer);
        port.filter(|port| *port != DEFAULT_PORT)
            .map(|port| format!("{peer}:{port}"))
            .filter(|completed| completed.parse::<Target>().is_ok())
            .unwrap_or_else(|| peer.to_owned())
    }

    /// Returns what a new host dials. `site` is its site, if that is not the issuer's.
    fn targets(&self, site: Option<&String>, is_gateway: bool) -> anyhow::Result<Vec<String>> {
        if site.is_none() || !is_gateway {
            let near = self.peers.iter().filter(|peer| peer.site.as_ref() == site);
            let targets: Vec<String> = near
                .map(|peer| Target::tcp(peer.address).to_string())
                .collect();
            ensure!(
                !targets.is_empty(),
                "the token has no address in this site: add --gateway for the first host of a \
                 site; for the others, get the token after that, or name a host of the site after \
                 it"
            );
            return Ok(targets);
        }

        // Between sites, only gateways connect, over QUIC.
        let gateways = self.peers.iter().filter(|peer| peer.is_gateway);
        let targets: Vec<String> = gateways
            .map(|peer| Target::quic(peer.address).to_string())
            .collect();
        ensure!(
            !targets.is_empty(),
            "the token's site has no gateway: run `weft init --gateway` on a host there, and get a \
             new token"
        );
        Ok(targets)
    }
}

#[cfg(test)]
mod tests {
    use weft_gossip::ClusterKey;

    use super::*;
    use crate::setup::settings::tests::given;
    use crate::tests::variants::{self, Change};

    fn contact(address: &str, is_gateway: bool, site: Option<&str>) -> Contact {
        Contact {
            address: address.parse().unwrap(),
            is_gateway,
            site: site.map(str::to_owned),
        }
    }

    /// What every golden token means. It uses each field.
    pub(super) fn example() -> JoinToken {
        let ca = weft_gossip::Identity::from_secret([9; 32]);
        let cluster = ClusterId::from_bytes([0xab; 16]);
        let id = "5f1c09a2b7e4-3".parse().unwrap();
        let terms = TokenTerms {
            id,
            issued: 1_800_000_000,
            expires: 1_800_003_600,
            is_reusable: true,
            is_admin: false,
        };
        JoinToken {
            cluster,
            keyring: Keyring {
                current: ClusterKey::Public(*ca.signing_key()),
                previous: Some(ClusterKey::Secret([8; 32])),
            },
            keys: vec![TokenKey::new(&ca, cluster, terms, [7; 32])],
            settings: given("--range 10.48.0.0/16 --trusted-subnets 10.0.0.0/8,fd00::/64"),
            peers: vec![
                contact("192.0.2.1:6783", false, Some("oslo")),
                contact("[2001:db8::2]:7000", true, None),
            ],
        }
    }

    fn token(flags: &str, has_gateway: bool) -> JoinToken {
        let peers = vec![
            contact("192.0.2.1:6783", false, None),
            contact("192.0.2.2:6783", has_gateway, None),
            contact("198.51.100.1:6783", false, Some("oslo")),
        ];
        JoinToken {
            settings: given(flags),
            peers,
            ..example()
        }
    }

    #[test]
    fn a_host_of_a_known_site_dials_that_site() {
        assert_eq!(
            complete(&token("", true), "--site oslo"),
            Ok(given("--site oslo 198.51.100.1:6783"))
        );
    }

    fn complete(token: &JoinToken, flags: &str) -> Result<Settings, String> {
        let mut settings = given(flags);
        let token = JoinToken::decode(&token.encode()).map_err(|error| error.to_string())?;
        let hints = token
            .complete(&mut settings, &ConfigFile::default(), false)
            .map_err(|error| error.to_string())?;
        if !hints.is_empty() {
            assert_eq!(settings.get("peers"), None, "hints are no configuration");
            settings.set_list("peers", hints);
        }
        Ok(settings)
    }

    #[test]
    fn a_host_inherits_the_shared_settings_and_another_site_not_those_of_the_underlay() {
        let token = token(
            "--range 10.48.0.0/16 --site paris --mtu 8000 --trusted-subnets 10.0.0.0/8",
            true,
        );
        let same = "--range 10.48.0.0/16 --site paris --mtu 8000 --trusted-subnets 10.0.0.0/8 \
                    192.0.2.1:6783 192.0.2.2:6783";
        assert_eq!(complete(&token, ""), Ok(given(same)));
        assert!(
            complete(&token, "--mtu 1400")
                .unwrap_err()
                .contains("the cluster has 8000, not 1400")
        );
        let other = "--range 10.48.0.0/16 --site office --gateway";
        assert_eq!(
            complete(&token, other),
            Ok(given(&format!("{other} --mtu 8000 quic://192.0.2.2:6783")))
        );
        assert_eq!(
            complete(&token, "--site office office1"),
            Ok(given(
                "--range 10.48.0.0/16 --mtu 8000 --site office office1"
            ))
        );
    }

    #[test]
    fn flags_that_cannot_work_in_the_cluster_are_refused() {
        for (flags, reason) in [
            (
                "--range 10.48.0.0/16",
                "the cluster has 10.32.0.0/12, not 10.48.0.0/16",
            ),
            ("--site office", "add --gateway"),
            ("--site Oslo --gateway", "write --site oslo"),
            ("--site DEFAULT", "write --site default"),
            ("--site office --gateway", "has no gateway"),
        ] {
            let error = complete(&token("", false), flags).unwrap_err();
            assert!(error.contains(reason), "{flags}: {error}");
        }
    }

    #[test]
    fn another_spelling_is_the_same_setting_and_a_bare_peer_gets_its_port() {
        let token = token("--port 7000 --ipv6-prefix fd00:32::/96", true);
        let flags = "--ipv6-prefix FD00:32:0::/96 a b:6783 quic://[fd00::1] 192.0.2.1";
        let found = complete(&token, flags).unwrap();
        let peers = ["a:7000", "b:6783", "quic://[fd00::1]:7000", "192.0.2.1"];
        assert_eq!(found.get("peers").unwrap(), peers);
    }

    #[test]
    fn variants_of_a_token_file_give_the_token_or_the_cause() {
        let changes: [Change; 4] = [
            (|text| format!("\"{}\"\n", text.trim()), None),
            (|text| format!("TOKEN={text}"), Some("other text before")),
            (|text| wrapped(text, ""), None),
            (|text| wrapped(text, "> "), None),
        ];
        variants::check(&example().encode(), &changes, |path| {
            let text = read_argument(path, LIMIT).map_err(anyhow::Error::from)?;
            JoinToken::decode(&text)
        });
    }

    fn wrapped(text: &str, margin: &str) -> String {
        let lines = text.as_bytes().chunks(76).map(String::from_utf8_lossy);
        String::from_iter(lines.map(|line| [margin, &line, "\n"].concat()))
    }

    #[test]
    fn the_defaults_of_the_fixed_settings_are_those_of_the_flags() {
        let keys = crate::config_file::keys();
        for (key, default) in FIXED {
            assert!(
                keys[key]
                    .get_default_values()
                    .iter()
                    .all(|value| value == default),
                "{key}"
            );
        }
    }

    #[test]
    fn a_damaged_token_is_refused_and_never_repeated() {
        let text = token("", false).encode();
        assert!(JoinToken::decode(&format!(" {}\n{}\n", &text[..80], &text[80..])).is_ok());
        for damaged in [
            &text[..text.len() - 1],
            &text[..100],
            &text.replacen("07", "08", 1),
            &format!("{text}…"),
        ] {
            let error = JoinToken::decode(damaged).err().unwrap().to_string();
            assert!(
                error.contains("join token") && !error.contains("0707"),
                "{error}"
            );
        }
    }
}

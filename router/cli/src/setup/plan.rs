//! Decides what `weft init` and `weft join` write to the config file and the secret file, before anything is changed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use weft_api::Token;
use weft_gossip::ClusterId;

use super::files::{self, Installed};
use super::secrets::{self, Offer};
use super::settings::Settings;
use super::token::JoinToken;
use super::{Host, NONE, TEMPLATE};
use crate::secret;

/// The settings that a member keeps, because its state, its containers or its plugins depend on them.
const PERMANENT: [&str; 4] = ["bridge", "cluster-id", "socket", "state-dir"];
/// What to do about a token whose secret the cluster has replaced.
pub(super) const STALE_TOKEN: &str =
    "the token is stale; get a new one with `weft token` on a host that has the current secret";

/// The configuration that a call gives the host.
pub(super) struct Plan {
    /// Whether the config file names no cluster yet.
    pub(super) is_first: bool,
    /// The config file before the call, or the template.
    before: String,
    /// The settings that the config file lacks, or has with another value.
    pub(super) changes: Settings,
    /// The secret file and its content; `None` for a cluster without encryption.
    secret: Option<(PathBuf, String)>,
    /// How the given secrets relate to those of the host. An unrelated one stays only if a peer accepts it.
    pub(super) offer: Offer,
    /// The peers to join through, and whether they come from the token instead of from the user.
    pub(super) peers: Vec<String>,
    pub(super) has_guessed_peers: bool,
}

impl Plan {
    pub(super) fn new(host: &Host, token: Option<&JoinToken>, mut wanted: Settings) -> anyhow::Result<Self> {
        let shown = host.path.display();
        let member_of = host.setting("cluster-id");
        let is_first = member_of.is_none();
        let mut offered = given_secret(wanted.remove("secret-file"))?;
        let has_guessed_peers = wanted.get("peers").is_none();
        let mut peers = Vec::new();
        if let Some(token) = token {
            let id = token.cluster.to_string();
            if let Some(other) = member_of.filter(|other| !other.eq_ignore_ascii_case(&id)) {
                bail!(
                    "this host belongs to another cluster, {other}; leave that with `weft uninstall` first"
                );
            }
            let shared = token.secrets();
            let agrees = offered.is_none_or(|given| secrets::compare(&given, &shared) != Offer::Unrelated);
            ensure!(agrees, "the token has its own secret; remove --secret-file and WEFT_SECRET");
            offered = Some(shared);
            token.complete(&mut wanted, &host.config)?;
            peers = wanted.get("peers").unwrap_or_default().to_vec();
            if has_guessed_peers && (!is_first || host.config.get("peers").is_some()) {
                wanted.remove("peers"); // The running router adds them.
            }
        } else if is_first {
            ensure!(
                [wanted.get("peers"), wanted.get("cluster-id"), host.config.get("peers")] == [None; 3],
                "`weft init` founds a new cluster, but the command or {shown} names peers or a cluster ID; to enter \
                 an existing cluster, use `weft join`"
            );
            wanted.set("cluster-id", ClusterId::from_bytes(secret::random()?).to_string());
        }

        let (secrets, offer) = choose_secrets(host, offered, token)?;
        let file = match host.setting("secret-file") {
            Some(NONE) => host.directory().join("secret"),
            Some(_) | None => host.secret_file(),
        };
        let is_off = secrets == NONE && host.setting("secret-file").is_none_or(|file| file == NONE);
        wanted.set("secret-file", if is_off { NONE.to_owned() } else { file.display().to_string() });
        let secret = (!is_off).then_some((file, secrets));

        let changes = wanted.changes_to(&host.config);
        if let Some(key) = PERMANENT.into_iter().find(|key| !is_first && changes.get(key).is_some()) {
            bail!("'{key}' cannot change on a host that is set up; omit it, or run `weft uninstall` first");
        }
        let before = files::read(&host.path)?.unwrap_or_else(|| TEMPLATE.to_owned());
        Ok(Self { is_first, before, changes, secret, offer, peers, has_guessed_peers })
    }

    /// Writes the secret file. Returns whether it has changed.
    pub(super) fn write_secret(&self, installed: &mut Installed) -> anyhow::Result<bool> {
        let Some((file, secrets)) = &self.secret else { return Ok(false) };
        let found = files::read(file)?.filter(|found| secrets::compare(found, secrets) == Offer::Same);
        installed.put(file, found.unwrap_or_else(|| format!("{secrets}\n")).as_bytes(), 0o600)
    }

    /// Writes the config file. Returns whether it has changed.
    pub(super) fn write_config(&self, host: &Host, installed: &mut Installed) -> anyhow::Result<bool> {
        installed.put(&host.path, self.changes.edit(&self.before)?.as_bytes(), 0o644)
    }

    /// Replaces the token's addresses in the config file with those that have answered.
    pub(super) fn keep_peers(&mut self, host: &Host, peers: Vec<String>) -> anyhow::Result<()> {
        if self.changes.get("peers").is_none_or(|written| written == peers) {
            return Ok(());
        }
        self.changes.set_list("peers", peers);
        let written = fs::metadata(&host.path)?.modified()?;
        files::replace(&host.path, self.changes.edit(&self.before)?.as_bytes(), 0o644)?;
        // The router already has these peers, so the next call must not take this for an edit that needs a restart.
        Ok(fs::File::open(&host.path)?.set_modified(written)?)
    }
}

/// Returns the secrets that the host gets, one per line, and how the `offered` ones relate to those that it has.
fn choose_secrets(
    host: &Host,
    offered: Option<String>,
    token: Option<&JoinToken>,
) -> anyhow::Result<(String, Offer)> {
    let path = host.secret_file();
    let file = path.display();
    let is_member = host.setting("cluster-id").is_some();
    let (own, offered) = match (host.secrets()?, offered) {
        (Some(own), Some(offered)) => (own, offered),
        (Some(secrets), None) | (None, Some(secrets)) => return Ok((secrets, Offer::Same)),
        (None, None) if is_member => bail!("{file} is missing; run `weft join` with a token of this cluster"),
        (None, None) => return Ok((Token::Secret.write(&secret::random::<32>()?), Offer::Same)),
    };
    let offer = secrets::compare(&own, &offered);
    match (offer, token) {
        (Offer::Same, _) | (Offer::Earlier, Some(_)) => Ok((own, offer)),
        (Offer::Later, _) => Ok((offered, offer)),
        (Offer::Earlier | Offer::Unrelated, _) if !is_member => {
            bail!("this host has another secret ({file}); remove it, or run `weft uninstall` first")
        }
        (Offer::Earlier | Offer::Unrelated, None) => bail!(
            "this host has another secret ({file}); omit --secret-file and WEFT_SECRET, or list the new secret \
             above the one in use to rotate it"
        ),
        (Offer::Unrelated, Some(token)) => {
            // Either the token or this host has missed a whole rotation.
            let is_later = path == Path::new(NONE) || token.secrets_written > host.secrets_written();
            ensure!(is_later && !secrets::is_open(&offered), "{STALE_TOKEN}; this host is unchanged");
            Ok((offered, offer))
        }
    }
}

/// Returns the secrets that `--secret-file` or `WEFT_SECRET` supplies, one per line.
fn given_secret(file: Option<Vec<String>>) -> anyhow::Result<Option<String>> {
    let secret = match file.as_deref() {
        Some([path]) if path == NONE => Some(NONE.to_owned()),
        Some([path]) => {
            Some(fs::read_to_string(path).with_context(|| format!("cannot read the secret file {path}"))?)
        }
        _ => std::env::var("WEFT_SECRET").ok(),
    };
    Ok(secret.map(|secret| secret.trim().to_owned()))
}

//! Decides what `weft init` and `weft join` write to the config file and the secret file, before
//! anything is changed.
//!
//! A keyring holds the current cluster key and, during a rotation, the previous one. An admin has
//! them as secrets, and a member only as public keys. `OPEN` is the well-known key of a cluster
//! without encryption. `secrets.rs` compares the *offered* keys, of a token or a flag, with the
//! host's own.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use weft_gossip::{ClusterId, ClusterKey, Keyring};
use weft_program::file;
use weft_router::config::{Config, format_keys, parse_keyring};
use weft_router::io::clock;
use weft_router::store::State;

use super::files::Installed;
use super::secrets::{self, Offer};
use super::settings::Settings;
use super::token::JoinToken;
use super::{Host, NONE};
use crate::config_file::{self, ConfigFile, Reader};
use crate::{launch, secret};

/// The settings that cannot change once a host is set up, because its state, its containers or its
/// plugins depend on them.
const PERMANENT: [&str; 3] = ["bridge", "socket", "state-dir"];
/// What to do about a token whose secret the cluster has replaced.
pub(super) const STALE_TOKEN: &str =
    "the token is stale; get a new one with `weft token` on an admin";

/// What the router of this host has done before the command.
pub(super) struct History {
    /// Its saved state; `None` if it has never run, or was reset.
    pub(super) state: Option<State>,
    /// Whether it runs, and reaches a peer.
    pub(super) is_connected: bool,
}

/// The configuration that a call gives the host.
pub(super) struct Plan {
    /// Whether neither the config file nor a state shows that the host is set up.
    pub(super) is_first: bool,
    /// Whether the router starts without state. Unlike `is_first`, this also holds for a host that
    /// has lost its state, but still has a cluster ID in its config file.
    pub(super) is_new: bool,
    /// Whether this call has generated the cluster ID, and founds the cluster.
    pub(super) founds: bool,
    /// Whether the router gets the token. It does not if the token's keys are older than the
    /// host's, or if it was an admin before, and so needs no authorization.
    pub(super) uses_token: bool,
    /// The config file before the call, or the template.
    before: String,
    /// The settings that the config file lacks, or has with another value.
    pub(super) changes: Settings,
    /// The secret file and its content; `None` for a cluster without encryption.
    pub(super) secret: Option<(PathBuf, Keyring)>,
    /// How the given keys relate to those of the host. An unrelated one stays only if a peer
    /// accepts it.
    pub(super) offer: Offer,
    /// The peer addresses in the token, for the first contact; empty if the user has named peers.
    pub(super) hints: Vec<String>,
    /// Whether the command ends without waiting for a peer, which will dial this host later.
    pub(super) awaits_dial: bool,
}

impl Plan {
    /// Combines the host's configuration with the token and with `wanted`, the user's flags.
    pub(super) fn new(
        host: &Host,
        history: &History,
        token: Option<&JoinToken>,
        mut wanted: Settings,
    ) -> anyhow::Result<Self> {
        let is_new = history.state.is_none();
        let is_first = is_new && host.setting("cluster-id").is_none();

        let mut offered = given_secret(wanted.remove("secret-file"))?;
        let mut hints = Vec::new();
        choose_cluster(host, history, token, &mut wanted)?;
        if let Some(token) = token {
            let agrees = offered
                .is_none_or(|given| secrets::merge(given, token.keyring).1 != Offer::Unrelated);
            ensure!(
                agrees,
                "the token is for another secret; remove --secret-file and WEFT_SECRET"
            );
            // The token decides which keys are offered; a given secret only adds their secret half.
            let given = offered.unwrap_or(token.keyring);
            offered = Some(secrets::with_secrets(token.keyring, given));
            let is_member = !is_first && host.is_configured();
            hints = token.complete(&mut wanted, &host.config, is_member)?;
        }

        // Only a host without any sign of other hosts founds a cluster alone. The setting `init`
        // asks for an election instead: it says how many routers vote.
        let is_set = |key| {
            wanted
                .get(key)
                .or(host.config.get(key))
                .is_some_and(|words| !words.is_empty())
        };
        let founds = is_first && !["peers", "cluster-id", "init"].into_iter().any(is_set);
        if founds {
            let id = ClusterId::from_bytes(secret::random()?);
            wanted.set("cluster-id", id.to_string());
        }

        let own = match host.keyring() {
            Ok(own) => own,
            // A token or a flag repairs a damaged file.
            Err(_) if offered.is_some() && !is_first => None,
            Err(error) => return Err(error),
        };
        let file = host.writable_secret_file();
        let (keyring, offer) = match (own, offered) {
            (Some(own), Some(offered)) => secrets::merge(own, offered),
            (Some(keyring), None) | (None, Some(keyring)) => (keyring, Offer::Current),
            (None, None) if founds => (
                Keyring::new(ClusterKey::Secret(secret::random()?)),
                Offer::Current,
            ),
            (None, None) if is_first => bail!(
                "with peers or a cluster ID, `weft init` needs the secret that all hosts share: \
                 pass --secret-file, or use `weft join`"
            ),
            (None, None) => {
                bail!(
                    "{} is missing; run `weft join` with a token of this cluster",
                    file.display()
                )
            }
        };

        // An old token must neither bring a retired key back, nor turn encryption off again.
        let is_stale = offer == Offer::Unrelated
            && (history.has_retired(keyring.current)
                || keyring.keys().any(|key| key == ClusterKey::OPEN));
        // A first setup does not overwrite a leftover secret file with conflicting keys. And a
        // founder is the first admin, so a member's public key is not enough.
        if (is_first && offer != Offer::Current) || (founds && !secrets::is_secret(keyring.current))
        {
            bail!(
                "this host has another secret ({}); remove it, or run `weft uninstall` first",
                file.display()
            );
        }
        // A secret that this command has not generated may be that of an existing cluster. Founding
        // a second one by accident is costly, because clusters cannot be merged.
        ensure!(
            !founds || own.or(offered).is_none() || keyring == Keyring::OPEN,
            "a cluster may already use this secret: to return to it, add the address of any of its \
             hosts; to found a new cluster, add `--init consensus=1`"
        );
        if token.is_none() && (is_stale || offer == Offer::Earlier) {
            bail!(
                "this host has a newer secret ({}); omit --secret-file and WEFT_SECRET",
                file.display()
            );
        }
        ensure!(!is_stale, "{STALE_TOKEN}; this host is unchanged");

        let had_key = !is_new && own.is_some_and(|own| own.current == keyring.current);
        let had_secret = had_key && secrets::is_secret(keyring.current);
        let uses_token = offer != Offer::Earlier && !had_secret;
        // A host that has joined may repeat the command after its token has expired.
        if !had_key && let Some(token) = token {
            token.check_time(clock::unix_time())?;
        }

        let has_no_file = host.setting("secret-file").is_none_or(|file| file == NONE);
        let secret = if keyring == Keyring::OPEN && has_no_file {
            wanted.set("secret-file", NONE.to_owned());
            None
        } else {
            wanted.set("secret-file", file.display().to_string());
            Some((file, keyring))
        };

        let changes = wanted.changes_to(&host.config);
        if !is_first && let Some(key) = PERMANENT.iter().find(|key| changes.get(key).is_some()) {
            bail!(
                "'{key}' cannot change on a host that is set up; omit it, or run `weft uninstall` \
                 first"
            );
        }
        let before = host.text()?;
        Ok(Self {
            is_first,
            is_new,
            founds,
            uses_token,
            before,
            changes,
            secret,
            offer,
            hints,
            awaits_dial: false,
        })
    }

    /// Saves the default nickname, so that a new hostname does not rename the router. That alone is
    /// no reason to change the config file of a host that is set up, and to restart its router.
    pub(super) fn save_nickname(&mut self, host: &Host, default: &str) {
        let is_set = self.changes.get("nickname").or(host.config.get("nickname"));
        let is_written = self.is_first || self.changes.iter().next().is_some();
        if is_set.is_none() && is_written {
            self.changes.set("nickname", default.to_owned());
        }
    }

    /// Drops the addresses of the token. Keys that have nothing in common with the host's stay only
    /// if a peer accepts them, so with those the command still waits for one.
    pub(super) fn wait_for_dial(&mut self) {
        self.hints.clear();
        self.awaits_dial = self.offer != Offer::Unrelated;
    }

    /// Returns the router's configuration, without the secret; `None` if it is invalid, which the
    /// router itself reports.
    pub(super) fn config(&self) -> Option<Config> {
        parse_config(&self.changes.edit(&self.before).ok()?)
    }

    /// Returns the same for the config file before the call.
    pub(super) fn previous_config(&self) -> Option<Config> {
        parse_config(&self.before)
    }

    /// Writes the secret file. Returns whether it has changed.
    pub(super) fn write_secret(&self, installed: &mut Installed) -> anyhow::Result<bool> {
        let Some((path, keyring)) = &self.secret else {
            return Ok(false);
        };
        // A file with the right keys keeps its bytes, so that another spelling causes no reload.
        let content = match file::read(path, secret::FILE_LIMIT) {
            Ok(text) if parse_keyring(&text) == Ok(*keyring) => fs::read(path)?,
            _ => format_keys(keyring.keys()).into_bytes(),
        };
        installed.put(path, &content, 0o600)
    }

    /// Writes the config file. Returns whether it has changed.
    pub(super) fn write_config(
        &self,
        host: &Host,
        installed: &mut Installed,
    ) -> anyhow::Result<bool> {
        let text = self.changes.edit(&self.before)?;
        // Nor is another encoding a reason for a restart.
        let content = match file::read(&host.path, config_file::LIMIT) {
            Ok(found) if found == text => fs::read(&host.path)?,
            _ => text.into_bytes(),
        };
        installed.put(&host.path, &content, 0o644)
    }
}

impl History {
    /// Whether a rotation has retired this key: it has signed membership decisions, but is no
    /// longer among the router's keys. That counts only while a peer is connected, which shows that
    /// the router's present keys work.
    fn has_retired(&self, key: ClusterKey) -> bool {
        let key = key.public_key();
        let was_in_use = |state: &State| {
            state.membership.knows(&key) && !state.cluster_entries.keys().contains(&key)
        };
        self.is_connected && self.state.as_ref().is_some_and(was_in_use)
    }
}

fn parse_config(text: &str) -> Option<Config> {
    launch::without_secret(&ConfigFile::parse(text, Reader::Router).ok()?).ok()
}

/// Checks the cluster of a token or a flag against the host's, and sets it if the host has none.
fn choose_cluster(
    host: &Host,
    history: &History,
    token: Option<&JoinToken>,
    wanted: &mut Settings,
) -> anyhow::Result<()> {
    let saved = history
        .state
        .as_ref()
        .and_then(|state| state.launch.cluster_id);
    let own = saved.or(host.setting("cluster-id").map(str::parse).transpose()?);
    let flag = wanted
        .get("cluster-id")
        .map(|words| words.concat().parse())
        .transpose()?;
    match (own, flag.or(token.map(|token| token.cluster))) {
        (Some(own), Some(given)) if own != given => bail!(
            "this host belongs to another cluster, {own}. If the other host was rebuilt, run `weft \
             uninstall` there, and then `weft init --secret-file BACKUP THIS-HOST`. To move this \
             host instead, run `weft uninstall` here"
        ),
        (None, Some(id)) => wanted.set("cluster-id", id.to_string()),
        // The state has outlived the config file.
        (Some(id), _) if !host.is_configured() => wanted.set("cluster-id", id.to_string()),
        _ => {}
    }
    Ok(())
}

/// Returns the keys that `--secret-file` or `WEFT_SECRET` supplies.
fn given_secret(file: Option<Vec<String>>) -> anyhow::Result<Option<Keyring>> {
    let secret = match file.as_deref() {
        Some([path]) if path == NONE => Some(NONE.to_owned()),
        Some([path]) => Some(
            file::read(Path::new(path), secret::FILE_LIMIT)
                .with_context(|| format!("cannot read the secret file {path}"))?,
        ),
        _ => std::env::var("WEFT_SECRET").ok(),
    };
    secret
        .as_deref()
        .map(parse_keyring)
        .transpose()
        .context("the given secret is invalid")
}

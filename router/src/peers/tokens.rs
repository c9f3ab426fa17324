//! The calls that issue, list, revoke and use join tokens.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use weft_api::{
    ApiError, IssuedToken, JoinedHost, ListedToken, Response, Role, Sensitive, TokenState,
};
use weft_gossip::schema::Schema as _;
use weft_gossip::{
    Admission, ClusterKey, ConnectionError, Record, TokenId, TokenKey, TokenOptions, TokenView,
    is_private,
};

use super::Peers;
use crate::api::Failure;
use crate::config::format_keys;

/// The most addresses of other sites in a token, in all and of one site. A token is pasted as one
/// line, which a terminal limits to 4,096 bytes.
const ADDRESS_LIMIT: usize = 40;
const ADDRESSES_PER_SITE: usize = 3;

/// The most other hosts of this site, and addresses of this one, in a token. More make it hard to
/// copy.
const OTHER_HOSTS: usize = 3;
const OWN_ADDRESSES: usize = 4;

/// Returns the first addresses of a router, and in any case its public IPv4 address. Each comes
/// with whether the router is a gateway.
fn contacts(record: &Record, count: usize) -> Vec<(SocketAddr, bool)> {
    let all = record.contacts();
    let public = all
        .iter()
        .position(|address| address.is_ipv4() && !is_private(address.ip()));
    let chosen = all
        .iter()
        .enumerate()
        .filter(|(at, _)| *at < count || Some(*at) == public);
    chosen
        .map(|(_, address)| (*address, record.gateway.is_some()))
        .collect()
}

impl Peers {
    pub(crate) fn issue_token(
        &mut self,
        options: TokenOptions,
        now: Instant,
    ) -> Result<Response, Failure> {
        let network = &mut self.network;
        let keys = network
            .mesh
            .issue_token(options, now)
            .map_err(|error| network.admin_failure(error, now))?;
        tracing::info!(id = %keys[0].terms().id, ?options, "token issued");
        let trusted = network.mesh.trusted_keys();
        let keyring = format_keys(trusted.into_iter().map(ClusterKey::Public));
        Ok(Response::Token(IssuedToken {
            keyring: Sensitive(keyring),
            keys: keys
                .iter()
                .map(|key| Sensitive(hex::encode(key.to_wire())))
                .collect(),
            other_sites: self.addresses_in_other_sites(),
            this_site: self.addresses_in_this_site(),
        }))
    }

    /// Returns addresses of this router, and of a few others, so that the token outlives its
    /// issuer.
    fn addresses_in_this_site(&self) -> Vec<(SocketAddr, bool)> {
        let mesh = &self.network.mesh;
        let is_near =
            |record: &&Record| record.site == self.settings.site && mesh.has_session(record.name);
        let mut others: Vec<_> = mesh.records().filter(is_near).collect();
        // Gateways come first, because only they can be dialled from another site.
        others.sort_by_key(|record| record.gateway.is_none());
        let others = others
            .into_iter()
            .take(OTHER_HOSTS)
            .flat_map(|record| contacts(record, 1));
        contacts(mesh.own_record(), OWN_ADDRESSES)
            .into_iter()
            .chain(others)
            .collect()
    }

    /// Returns the addresses at which a new host of another site finds a router there. The sites
    /// take turns, so that each gets one address before any gets a second.
    fn addresses_in_other_sites(&self) -> Vec<(String, SocketAddr)> {
        let mesh = &self.network.mesh;
        let mut routers: Vec<_> = mesh
            .records()
            .filter(|record| record.site != self.settings.site)
            .collect();
        routers.sort_by_key(|record| !mesh.reaches(record.name));
        let mut sites: BTreeMap<&String, Vec<SocketAddr>> = BTreeMap::new();
        for record in routers {
            sites
                .entry(&record.site)
                .or_default()
                .extend(record.contacts().into_iter().take(ADDRESSES_PER_SITE));
        }

        let nth = |index: usize| {
            sites
                .iter()
                .filter_map(move |(site, all)| Some(((*site).clone(), *all.get(index)?)))
        };
        (0..ADDRESSES_PER_SITE)
            .flat_map(nth)
            .take(ADDRESS_LIMIT)
            .collect()
    }

    /// Lists the tokens that are open, or with which a host has joined.
    pub(crate) fn list_tokens(&self) -> Response {
        let tokens = self.network.mesh.tokens().into_iter().map(listed);
        Response::Tokens(
            tokens
                .filter(|token| token.state == TokenState::Open || !token.hosts.is_empty())
                .collect(),
        )
    }

    pub(crate) fn revoke_token(&mut self, id: &str, now: Instant) -> Result<Response, Failure> {
        let id: TokenId = id
            .parse()
            .map_err(|error| ApiError::usage(format!("{error}")))?;
        let network = &mut self.network;
        network
            .mesh
            .revoke_token(id, now)
            .map_err(|error| network.admin_failure(error, now))?;
        tracing::info!(%id, "token revoked");
        let closed = network
            .mesh
            .tokens()
            .into_iter()
            .filter(|view| view.terms.id == id);
        Ok(Response::Done(
            closed.flat_map(|view| describe_closure(&view)).collect(),
        ))
    }

    /// Handles `weft peer authorize`.
    pub(crate) fn authorize_pending(&mut self, now: Instant) -> Result<Response, Failure> {
        let network = &mut self.network;
        let peers = network
            .mesh
            .authorize_pending(now)
            .map_err(|error| network.admin_failure(error, now))?;
        let hosts = peers.iter().map(|peer| JoinedHost {
            name: peer.to_string(),
            nickname: network.nickname(*peer),
        });
        Ok(Response::Authorized(hosts.collect()))
    }

    /// Gives the mesh the keys of a token. The first must be accepted. A token issued during a
    /// rotation has a second, for peers that lack the new secret. An admin that has the secret
    /// already passes none. `hints` are the token's addresses to dial.
    pub(crate) fn join(
        &mut self,
        keys: &[Sensitive],
        hints: &[String],
        now: Instant,
    ) -> Result<Response, Failure> {
        let hints = super::targets(hints)?;
        let authorized = if keys.is_empty() {
            self.network.mesh.can_sign()
        } else {
            self.present(keys, now)?
        };
        self.network.mesh.set_hints(&hints, now);
        Ok(Response::Joined { authorized })
    }

    /// Presents the keys of a token to the mesh. Returns false while the admission is pending; a
    /// refusal is an error.
    fn present(&mut self, keys: &[Sensitive], now: Instant) -> Result<bool, Failure> {
        let decode = |key: &Sensitive| TokenKey::from_wire(hex::decode(&key.0).ok()?).ok();
        let keys: Vec<TokenKey> = keys.iter().map_while(decode).collect();
        let (first, others) = keys
            .split_first()
            .ok_or_else(|| ApiError::usage("the token's key is malformed"))?;
        let network = &mut self.network;
        if !network.mesh.trusted_keys().contains(&first.ca()) {
            return Err(Failure::NotYet(
                "the router has not loaded the token's cluster key".to_owned(),
            ));
        }

        let admission = network.mesh.join(first, now);
        let admission = admission.map_err(|refusal| {
            ApiError::failed(network.explain(&ConnectionError::Refused(refusal)))
        })?;
        for key in others {
            let _ = network.mesh.join(key, now); // The previous secret may be retired by now.
        }
        Ok(!matches!(admission, Admission::Pending(_)))
    }
}

/// Says which hosts stay after a token is closed. A thief may have added some.
fn describe_closure(view: &TokenView) -> Vec<String> {
    let mut lines = vec![format!("the token {} admits no more hosts", view.terms.id)];
    if !view.hosts.is_empty() {
        lines.push("these joined with it and stay; remove any that you do not know:".to_owned());
        lines.extend(
            view.hosts
                .iter()
                .map(|(peer, nickname)| format!("  {} ({peer})", nickname.escape_debug())),
        );
    }
    if view.terms.is_admin {
        lines.push("it contains the secret, which only `weft secret rotate` takes back".to_owned());
    }
    lines
}

fn listed(view: TokenView) -> ListedToken {
    let TokenView {
        terms,
        is_used_up,
        is_closed,
        is_expired,
        hosts,
    } = view;
    // A used-up token is closed too, so the order matters.
    let state = if is_used_up {
        TokenState::Used
    } else if is_closed {
        TokenState::Revoked
    } else if is_expired {
        TokenState::Expired
    } else {
        TokenState::Open
    };
    ListedToken {
        id: terms.id.to_string(),
        state,
        expires: terms.expires,
        reusable: terms.is_reusable,
        role: if terms.is_admin {
            Role::Admin
        } else {
            Role::Member
        },
        hosts: hosts
            .into_iter()
            .map(|(name, nickname)| JoinedHost {
                name: name.to_string(),
                nickname,
            })
            .collect(),
    }
}

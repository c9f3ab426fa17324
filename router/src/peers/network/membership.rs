//! The problems with tokens, admins and suspended peers.
//!
//! An *admin* has the cluster secret. A *member* has only its own key, which an admin has
//! authorized. A *suspended* peer is no longer admitted: it gets no frames, but keeps its
//! addresses.

use std::time::{Duration, Instant};

use weft_api::{ApiError, Code, Problem, Remedy, Role};
use weft_gossip::{AdminError, Admission, ConnectionError, PeerName, Record, Refusal, span};

use super::Network;
use super::doctor::list;
use crate::api::Failure;

/// The share of the size limit from which the tokens and hosts count as too many, in percent.
const NEARLY_FULL: usize = 90;
/// How long an admin may be silent before that is reported. It covers a restart, and a first dial
/// through relays.
const ADMIN_GRACE: Duration = Duration::from_secs(5);
const FREE_ROOM: &str = "on an admin, run `weft peer remove --unreachable`; then replace each \
                         reusable token, with `weft token revoke` and `weft token`";
const LOST_SECRET: &str = "If every admin is gone for good, restore the secret on a member with \
                           `weft init --secret-file BACKUP`, or run `weft secret rotate` on one \
                           host";

impl Network {
    /// Returns the role of a router. A peer with only the previous secret cannot be locked out, so
    /// it is an admin too.
    pub(crate) fn role(&self, peer: PeerName) -> Role {
        let is_admin = if peer == self.settings.me {
            self.mesh.can_sign()
        } else {
            self.mesh.is_admin(peer)
        };
        if is_admin { Role::Admin } else { Role::Member }
    }

    /// Returns the other routers that have the current secret.
    fn admins(&self, now: Instant) -> Vec<&Record> {
        self.mesh
            .records()
            .filter(|record| self.mesh.admission(record, now) == Ok(Admission::Admin))
            .collect()
    }

    /// Says where to run a command that needs the secret.
    pub(crate) fn admin_advice(&self, now: Instant) -> String {
        let (running, offline): (Vec<&Record>, Vec<&Record>) = self
            .admins(now)
            .into_iter()
            .partition(|admin| self.mesh.reaches(admin.name));
        match (running.is_empty(), offline.is_empty()) {
            (false, _) => format!("run the command on an admin ({})", nicknames(running)),
            (true, false) => {
                format!(
                    "start an admin ({}), and run the command there. {LOST_SECRET}",
                    nicknames(offline)
                )
            }
            (true, true) => {
                format!("no admin is known, so pass the secret with --key-file. {LOST_SECRET}")
            }
        }
    }

    /// Converts the error of an admin command into an API failure with advice.
    pub(crate) fn admin_failure(&self, error: AdminError, now: Instant) -> Failure {
        let advice = match error {
            AdminError::NotSynced => return Failure::NotYet(error.to_string()),
            AdminError::NotAdmin => self.admin_advice(now),
            AdminError::NoCluster => "see `weft status`".to_owned(),
            AdminError::UnknownToken(_) => "see `weft token list`".to_owned(),
            AdminError::Full => FREE_ROOM.to_owned(),
        };
        ApiError::failed(format!("{error}: {advice}")).into()
    }

    /// Reports what keeps the cluster from being changed.
    pub(crate) fn membership_problems(&self, now: Instant) -> impl Iterator<Item = Problem> {
        let percent = self.mesh.percent_of_member_limit();
        let full = (percent >= NEARLY_FULL).then(|| {
            let text = format!(
                "tokens and hosts use {} % of their size limit",
                percent.min(100)
            );
            Problem::warning(Code::EntriesFull, "members", text, FREE_ROOM)
        });
        [self.no_admin_problem(now), full].into_iter().flatten()
    }

    /// Reports what keeps this host from being a member.
    pub(crate) fn own_admission_problem(&self, now: Instant) -> Option<Problem> {
        let host = &self.settings.nickname;
        match self.mesh.admission(self.mesh.own_record(), now) {
            Ok(Admission::Admin | Admission::Authorized) => None,
            // The token's addresses (hints) are kept until a first peer answers. Before that, no
            // admin can have seen this host.
            Ok(Admission::Pending(_)) if !self.mesh.hints().is_empty() => None,
            Ok(Admission::Pending(terms)) => {
                let unix_time = self.mesh.unix_time(now).as_secs();
                let left = span(terms.expires.saturating_sub(unix_time));
                let text = format!(
                    "no admin has authorized this host yet, so its membership ends in {left}"
                );
                let remedy = "start an admin and check its clock, or run `weft peer authorize \
                              --key-file SECRET` on any host";
                Some(Problem::warning(
                    Code::AuthorizationPending,
                    host,
                    text,
                    remedy,
                ))
            }
            // After a lost state, only the peers have this host's authorization.
            Err(Refusal::NotAuthorized(_)) if !self.mesh.startup().stage.has_entries() => None,
            Err(refusal) => {
                let text = format!("this host is not authorized: {refusal}");
                let (code, remedy) = self.refusal_advice(&ConnectionError::Refused(refusal))?;
                Some(Problem::error(code, host, text, remedy))
            }
        }
    }

    /// A cluster whose secret is kept off all hosts has no admin on purpose, so only a silent one
    /// is a problem.
    fn no_admin_problem(&self, now: Instant) -> Option<Problem> {
        if self.mesh.can_sign() || self.is_catching_up() {
            return None;
        }
        let admins = self.admins(now);
        let is_any_present = admins.iter().any(|admin| {
            self.mesh.reaches(admin.name) || self.mesh.silent_for(admin.name, now) < ADMIN_GRACE
        });
        if admins.is_empty() || is_any_present {
            return None;
        }

        let names = nicknames(admins);
        let text = "no admin is reachable: all keeps running, but hosts, policies and VIPs cannot \
                    be changed";
        Some(Problem::warning(
            Code::NoAdmin,
            &names,
            text,
            format!("start {names}. {LOST_SECRET}"),
        ))
    }

    /// Reports the peers that were members, and get no frames now.
    pub(super) fn suspension_problems(&self, now: Instant) -> impl Iterator<Item = Problem> {
        self.mesh.suspended().filter_map(move |record| {
            let refusal = self.mesh.admission(record, now).err()?;
            let lacks_key = matches!(refusal, Refusal::NotAuthorized(_));
            let reason = if lacks_key {
                "the cluster secrets differ".to_owned()
            } else {
                refusal.to_string()
            };
            let error = if lacks_key {
                ConnectionError::Secret
            } else {
                ConnectionError::Refused(refusal)
            };
            let (code, advice) = self.refusal_advice(&error)?;
            let text = format!("{} is shut out: {reason}", record.nickname);
            let remedy = Remedy::new(format!(
                "{advice}. If it must stay out, `weft peer remove` reclaims its addresses"
            ));
            Some(Problem::error(code, &record.nickname, text, remedy).about([record.name]))
        })
    }
}

/// Lists the nicknames of some routers, in order.
pub(super) fn nicknames<'a>(records: impl IntoIterator<Item = &'a Record>) -> String {
    let mut names: Vec<String> = records
        .into_iter()
        .map(|record| record.nickname.clone())
        .collect();
    names.sort();
    list(&names)
}

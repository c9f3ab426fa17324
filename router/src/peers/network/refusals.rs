//! What to do when a router answers, but one of the two refuses the other.

use weft_api::{Code, DialError, Installation, Problem, Remedy, Severity};
use weft_gossip::{ConnectionError, ConnectionView, HelloError, PeerName, Refusal, TokenRefusal};

use super::Network;
use super::doctor::list;
use crate::peers::addresses::CLONE_REASON;

const NEW_TOKEN: &str =
    "if it is yours, run `weft join` on that host with a new token from an admin";

/// Returns the code under which the API shows an error.
pub(super) fn dial_error(error: &ConnectionError) -> DialError {
    match error {
        ConnectionError::Unresolved(_) => DialError::Unresolved,
        ConnectionError::PathTooSmall(_) => DialError::PathTooSmall,
        ConnectionError::Hello(HelloError::Older { .. } | HelloError::Newer { .. })
        | ConnectionError::Refused(Refusal::Unknown(_)) => DialError::OtherVersion,
        ConnectionError::Secret => DialError::OtherSecret,
        ConnectionError::NotGateway | ConnectionError::Refused(Refusal::OtherSite(..)) => {
            DialError::NoGateway
        }
        ConnectionError::Refused(Refusal::Ourselves) => DialError::Ourselves,
        ConnectionError::Refused(Refusal::Clone(_)) => DialError::Cloned,
        ConnectionError::Refused(Refusal::OtherCluster(..)) => DialError::OtherCluster,
        ConnectionError::Refused(Refusal::NotAuthorized(_)) => DialError::NotAuthorized,
        ConnectionError::Refused(Refusal::Revoked(..)) => DialError::Revoked,
        ConnectionError::Refused(Refusal::Token(_)) => DialError::InvalidToken,
        // `NoAnswer` is also the fallback for errors that have no code of their own.
        ConnectionError::Hello(HelloError::Magic)
        | ConnectionError::Closed
        | ConnectionError::Removed
        | ConnectionError::OnlyProbesPass
        | ConnectionError::Withheld
        | ConnectionError::Other(_) => DialError::NoAnswer,
    }
}

impl Network {
    /// Describes an error for the log and for the list of connections, with advice if a router was
    /// refused.
    pub(crate) fn explain(&self, error: &ConnectionError) -> String {
        match (error, self.refusal_advice(error)) {
            (ConnectionError::Refused(Refusal::Clone(_)), _) => {
                format!("{error}; run `weft reset --force` on the copy, and start it again")
            }
            // A single `Secret` error may be corruption, or a dial with the wrong one of two
            // secrets during a rotation. Its advice is left to the problems in `weft status`.
            (ConnectionError::Secret, _) | (_, None) => error.to_string(),
            (_, Some((_, advice))) => format!("{error}: {advice}"),
        }
    }

    /// Returns the code and the remedy for an error that waiting does not end. A cloned identity
    /// and another cluster give `None`, because `clone_problem` and `split_problem` report them.
    pub(super) fn refusal_advice(&self, error: &ConnectionError) -> Option<(Code, String)> {
        let host = &self.settings.host;
        Some(match error {
            ConnectionError::Hello(HelloError::Older { .. }) => {
                (Code::VersionMismatch, "upgrade the other host".to_owned())
            }
            ConnectionError::Hello(HelloError::Newer { .. })
            | ConnectionError::Refused(Refusal::Unknown(_)) => {
                (Code::VersionMismatch, "upgrade this host".to_owned())
            }
            ConnectionError::Secret => (Code::SecretMismatch, self.same_secret()),
            ConnectionError::PathTooSmall(_) => {
                let advice = "raise the MTU of the path between the gateways to at least 1280 \
                              bytes; the port is open";
                (Code::PathTooSmall, advice.to_owned())
            }
            ConnectionError::NotGateway => (
                Code::NoGateway,
                format!("set {}, and restart the router", host.setting("gateway")),
            ),
            ConnectionError::Refused(Refusal::OtherSite(..)) => {
                let advice = format!(
                    "set {} on one router of each site, and give one of them the other's address \
                     as a quic:// peer; or, if both hosts are in one site, give them the same {}",
                    host.setting("gateway"),
                    host.setting("site")
                );
                (Code::NoGateway, advice)
            }
            ConnectionError::Refused(Refusal::NotAuthorized(peer)) if *peer != self.settings.me => {
                (Code::NotAuthorized, NEW_TOKEN.to_owned())
            }
            ConnectionError::Refused(
                Refusal::NotAuthorized(_) | Refusal::Token(TokenRefusal::Revoked),
            ) => (
                Code::NotAuthorized,
                "run `weft join` with a new token from an admin".to_owned(),
            ),
            ConnectionError::Refused(Refusal::Token(TokenRefusal::Used { .. })) => (
                Code::NotAuthorized,
                "run `weft join` with a new token; if you do not know that host, remove it"
                    .to_owned(),
            ),
            ConnectionError::Refused(Refusal::Token(
                TokenRefusal::Expired { .. } | TokenRefusal::NotYetValid { .. },
            )) => (
                Code::NotAuthorized,
                "compare the clocks of the hosts, and run `weft join` with a new token".to_owned(),
            ),
            ConnectionError::Refused(Refusal::Revoked(peer, _)) if *peer != self.settings.me => (
                Code::NotAuthorized,
                "it is locked out, so stop its router".to_owned(),
            ),
            ConnectionError::Refused(Refusal::Revoked(..)) => (
                Code::NotAuthorized,
                "to come back as a new host, run `weft reset --force`, and `weft join` with a new \
                 token"
                    .to_owned(),
            ),
            ConnectionError::Refused(
                Refusal::Ourselves | Refusal::Clone(_) | Refusal::OtherCluster(..),
            )
            | ConnectionError::Hello(HelloError::Magic)
            | ConnectionError::Unresolved(_)
            | ConnectionError::Closed
            | ConnectionError::Removed
            | ConnectionError::OnlyProbesPass
            | ConnectionError::Withheld
            | ConnectionError::Other(_) => return None,
        })
    }

    /// The remedy for different secrets. No router can tell which is the current one, or whether
    /// the other is a thief's.
    fn same_secret(&self) -> String {
        let repair = match self.settings.host.installation {
            Installation::Service => "run `weft join` there with a new token",
            Installation::Manual { .. } => {
                "run `weft join` there with a new token, or correct its secret file and reload it"
            }
            Installation::DaemonSet { .. } => {
                "give it the current Secret weft, which a kubelet delivers within 90 s"
            }
        };
        format!("if the host with the wrong or retired secret is yours, {repair}")
    }

    /// Returns the end of a remedy for a target at which the wrong router may answer.
    pub(super) fn unless_mistaken(&self, target: &str) -> String {
        match self.settings.host.installation {
            // `weft-kube` sets the targets, and its next update would restore a forgotten one.
            Installation::DaemonSet { .. } => String::new(),
            Installation::Service | Installation::Manual { .. } => {
                format!(". If {target} is the wrong address, run `weft peer forget {target}`")
            }
        }
    }

    /// Reports a router of another site that has recently dialled this one in vain.
    pub(super) fn refused_site_problem(&self) -> Option<Problem> {
        let mut refusals = self.mesh.refusals();
        let (remote, refusal) =
            refusals.find(|(_, refusal)| matches!(refusal, Refusal::OtherSite(..)))?;
        let (code, remedy) = self.refusal_advice(&ConnectionError::Refused(refusal.clone()))?;
        Some(Problem::warning(
            code,
            remote,
            format!("{remote} cannot connect: {refusal}"),
            remedy,
        ))
    }

    /// Describes the problem of a router that its peers refuse as a clone.
    pub(crate) fn clone_problem(&self) -> Problem {
        let mut remedy =
            self.start_afresh("if the other machine is the copy, stop its router. If this one is");
        // A reset erases the identity that was admitted. Without the cluster secret, the router
        // cannot admit its new one.
        if !self.mesh.can_sign() {
            remedy.text += ". A member then needs `weft join` with a new token";
        }
        Problem::error(
            Code::ClonedIdentity,
            &self.settings.nickname,
            CLONE_REASON,
            remedy,
        )
    }

    /// Returns the remedy that erases this router's state and restarts it. `condition` is the "if"
    /// clause that opens its text.
    fn start_afresh(&self, condition: &str) -> Remedy {
        let host = &self.settings.host;
        let text =
            format!("{condition}, reset it and start it again; its containers lose their network");
        host.restart(Remedy::new(text).with(host.weft(["reset", "--force"])))
    }

    /// Reports the routers of other clusters that this router reaches, or has recently had a
    /// refusal with. Only a router that is alone against several is told to give up its state.
    pub(crate) fn split_problem(&self) -> Option<Problem> {
        // A handshake is refused only if both routers already have a cluster ID, so a peer that
        // connected before then can be both reachable and foreign.
        let (foreign, members): (Vec<PeerName>, Vec<PeerName>) = self
            .reachable()
            .partition(|peer| self.is_other_cluster(*peer));
        let mut names: Vec<String> = foreign.iter().map(|peer| self.nickname(*peer)).collect();
        let mut places = names.clone();
        let mut are_several = foreign.len() > 1;
        for (remote, refusal) in self.mesh.refusals() {
            let Refusal::OtherCluster(one, two) = refusal else {
                continue;
            };
            let other = if one.name == self.settings.me {
                two
            } else {
                one
            };
            if !foreign.contains(&other.name) {
                names.push(other.to_string());
                places.push(format!("{other} at {remote}"));
                are_several |= !other.is_alone;
            }
        }

        let verb = match names.len() {
            0 => return None,
            1 => "belongs",
            _ => "belong",
        };
        let text = format!(
            "{} {verb} to another cluster; the two cannot be joined",
            list(&places)
        );
        let host = &self.settings.host;
        let move_host = match host.installation {
            Installation::Service => {
                "run `weft uninstall`, and then `weft join` with a token of the other cluster"
            }
            Installation::DaemonSet { .. } => {
                "delete the node's pods, so that its router joins the cluster in the ConfigMap \
                 weft-cluster"
            }
            Installation::Manual { .. } => {
                "run `weft reset`, and launch the router with a peer of the other cluster"
            }
        };
        let condition = "if this host is meant to be in that cluster";
        let error = |code, remedy: Remedy| {
            Problem::error(code, names.join(", "), text, remedy).about(&foreign)
        };
        let is_alone = members.is_empty();
        let mut problem = match (is_alone, are_several) {
            // The config of a service or a DaemonSet names its cluster, so a reset is not what
            // moves it.
            (true, true) if !matches!(host.installation, Installation::Manual { .. }) => {
                error(Code::StrayHost, format!("{condition}, {move_host}").into())
            }
            (true, true) => error(Code::StrayHost, self.start_afresh(condition)),
            // The other router is the stray one.
            (false, false) => {
                let remedy = format!(
                    "change nothing on this host; see the status of {}",
                    list(&names)
                );
                Problem {
                    severity: Severity::Warning,
                    ..error(Code::OtherCluster, remedy.into())
                }
            }
            // Both sides are alone, or neither is, so the user must choose.
            (true, false) | (false, true) => {
                let remedy =
                    format!("to join them, give up one cluster: on each of its hosts, {move_host}");
                error(Code::OtherCluster, remedy.into())
            }
        };
        let is_foreign = |view: &ConnectionView| {
            view.target && view.error.as_ref().map(dial_error) == Some(DialError::OtherCluster)
        };
        let target = self.mesh.connections().find(is_foreign);

        // A refusal comes before any proof of membership, so a former member could have made it up.
        // It remains an error at a target, which this router was told to connect to.
        if foreign.is_empty() && target.is_none() {
            problem.severity = Severity::Warning;
        }
        // Commands are printed after the text, and would seem to belong to the added sentence.
        if let Some(view) = target
            && problem.remedy.commands.is_empty()
        {
            problem.remedy.text += &self.unless_mistaken(&view.address);
        }
        Some(problem)
    }
}

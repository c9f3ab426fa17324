//! `weft token`: issues, lists and revokes join tokens.

use weft_api::{ListedToken, Request, Response, Role, TokenState};
use weft_gossip::span;
use weft_router::io::clock;

use super::JoinToken;
use crate::args::{NewToken, TokenCommand};
use crate::table::Table;
use crate::{Context, error::CliError, exit_code::ExitCode, peer};

const ADMIN_WARNING: &str = "warning: this token contains the cluster secret. That cannot be taken \
                             back, not even by its expiry: only `weft secret rotate` ends it.";
const OPEN_WARNING: &str =
    "warning: this cluster has no secret, so any host can join, also without a token";

pub(crate) fn run(
    context: &mut Context<'_>,
    command: Option<TokenCommand>,
    new: &NewToken,
) -> Result<ExitCode, CliError> {
    let has_flags =
        new.ttl.is_some() || new.reusable || new.admin || new.signing.key_file.is_some();
    if command.is_some() && has_flags {
        return Err(CliError::Usage(
            "the flags before the subcommand are only for a new token".to_owned(),
        ));
    }
    match command {
        None => issue(context, new)?,
        Some(TokenCommand::List) if context.json => context
            .output
            .json(&serde_json::json!({ "tokens": peer::tokens(context)? }))?,
        Some(TokenCommand::List) => context.output.text(&table(&peer::tokens(context)?))?,
        Some(TokenCommand::Revoke { id, signing }) => {
            let request = Request::TokenRevoke { id: id.to_string() };
            let before = peer::tokens(context)?;
            let Response::Done(messages) = context.call(&signing.read()?.wrap(request))? else {
                return Err(CliError::Unexpected);
            };
            let changed = peer::tokens(context)? != before;
            return context.show(Response::Written { changed, messages });
        }
    }
    Ok(ExitCode::Done)
}

fn issue(context: &mut Context<'_>, new: &NewToken) -> Result<(), CliError> {
    let token = JoinToken::issue(context, new)?;
    if token.keyring == weft_gossip::Keyring::OPEN {
        context.output.error(OPEN_WARNING);
    } else if new.admin {
        context.output.error(ADMIN_WARNING);
    }
    let terms = token.terms();
    if context.json {
        return context.output.json(&serde_json::json!({
            "token": token.encode(),
            "id": terms.id.to_string(),
            "expires": terms.expires,
        }));
    }
    context.output.text(&format!("{}\n", token.encode()))
}

fn table(tokens: &[ListedToken]) -> String {
    if tokens.is_empty() {
        return "no tokens; `weft token` on an admin issues one\n".to_owned();
    }
    let mut table = Table::new(["ID", "ADMITS", "STATE", "JOINED"]);
    for token in tokens {
        let admits = match (token.reusable, token.role) {
            (true, role) => format!("{role}s"),
            (false, Role::Admin) => "one admin".to_owned(),
            (false, Role::Member) => "one member".to_owned(),
        };
        let state = match token.state {
            TokenState::Open => {
                let remaining = token.expires.saturating_sub(clock::unix_time().as_secs());
                format!("open for {}", span(remaining))
            }
            TokenState::Used => "used".to_owned(),
            TokenState::Expired => "expired".to_owned(),
            TokenState::Revoked => "revoked".to_owned(),
        };
        let hosts: Vec<&str> = token
            .hosts
            .iter()
            .map(|host| host.nickname.as_str())
            .collect();
        let joined = if hosts.is_empty() {
            "-".to_owned()
        } else {
            hosts.join(", ")
        };
        table.row([token.id.clone(), admits, state, joined]);
    }
    table.render(&[])
}

//! Tests of the calls that need the secret or a token.

use weft_api::{ApiError, Response, Role, Sensitive};
use weft_gossip::ClusterKey;

use super::*;
use crate::config::format_keys;

const SECRET: ClusterKey = ClusterKey::Secret([9; 32]);
const ISSUE: Request = Request::TokenIssue {
    ttl_ms: 60_000,
    reusable: false,
    admin: false,
};

fn launched(state: State, key: ClusterKey) -> Bench {
    Bench::launched(state, None, None, |mesh| MeshConfig {
        keyring: Keyring::new(key),
        ..mesh
    })
}

fn founder() -> Bench {
    let mut admin = launched(State::default(), SECRET);
    ask(&mut admin, Request::Found { force: true }).unwrap();
    admin
}

/// Restarts a router with only the public key.
fn without_secret(bench: &Bench) -> Bench {
    launched(
        State::decode(&bench.node.state().encode()).unwrap(),
        ClusterKey::Public(SECRET.public_key()),
    )
}

fn ask(bench: &mut Bench, request: Request) -> Result<Response, ApiError> {
    bench.call(request);
    let reply = |output| {
        if let Output::Reply(_, result) = output {
            Some(result)
        } else {
            None
        }
    };
    bench.quiet().into_iter().find_map(reply).unwrap()
}

fn lend(key: ClusterKey, request: Request) -> Request {
    Request::WithSecret {
        secret: Sensitive(format_keys([key])),
        request: Box::new(request),
    }
}

#[test]
fn a_token_is_returned_only_when_it_is_on_disk() {
    let mut admin = founder();
    admin.call(ISSUE);
    assert_eq!(words(&admin.drain()), ["persist"]);
    admin.node.handle_persisted(Ok(()), admin.now);
    assert_eq!(words(&admin.drain()), ["yes"]);
}

#[test]
fn a_member_signs_only_during_the_call_that_lends_it_the_secret() {
    let mut member = without_secret(&founder());
    let error = ask(&mut member, lend(ClusterKey::Secret([8; 32]), ISSUE)).unwrap_err();
    assert!(error.message.contains("not the current secret"), "{error}");
    assert!(matches!(
        ask(&mut member, lend(SECRET, ISSUE)),
        Ok(Response::Token(_))
    ));
    for request in [
        ISSUE,
        Request::PeerAuthorize,
        Request::TokenRevoke {
            id: "5f1c09a2b7e4-3".into(),
        },
        Request::RenewClusterEntries {
            without: Vec::new(),
            force: true,
        },
        Request::KeepClusterEntry {
            name: "policy/default".into(),
        },
        policies::apply(&[]),
    ] {
        let error = ask(&mut member, request).unwrap_err();
        assert!(error.message.contains("not an admin"), "{error}");
    }
    assert_eq!(member.node.status(member.now).peer.role, Role::Member);
}

#[test]
fn a_ticket_outlasts_a_restart_and_an_authorization_outlasts_the_token() {
    let mut admin = founder();
    let Ok(Response::Token(token)) = ask(&mut admin, ISSUE) else {
        panic!("no token")
    };
    let join = Request::Join {
        hints: Vec::new(),
        keys: token.keys,
    };
    let mut pending = without_secret(&admin);
    assert_eq!(
        ask(&mut pending, join.clone()),
        Ok(Response::Joined { authorized: false })
    );

    let mut member = without_secret(&pending);
    member.assert_problem(Code::AuthorizationPending);
    ask(&mut member, lend(SECRET, Request::PeerAuthorize)).unwrap();

    for bench in [&mut pending, &mut member] {
        bench.node.set_clock(Duration::from_hours(1), bench.now);
    }
    assert!(
        pending
            .assert_problem(Code::NotAuthorized)
            .message
            .contains("expired")
    );
    assert_eq!(
        ask(&mut member, join),
        Ok(Response::Joined { authorized: true })
    );
}

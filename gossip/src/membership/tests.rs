//! Forged credentials and decisions, and the order in which decisions arrive.

use proptest::prelude::*;

use super::*;
use crate::identity::Identity;
use crate::keyring::{ClusterKey, Keyring};

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const OTHER_CLUSTER: ClusterId = ClusterId::from_bytes([2; 16]);

fn ca() -> Identity {
    Identity::simulated([1; 32])
}

fn terms(serial: u32) -> TokenTerms {
    TokenTerms {
        id: TokenId {
            series: [1; 6],
            serial,
        },
        issued: 0,
        expires: 60,
        is_reusable: serial > 1,
        is_admin: false,
    }
}

#[test]
fn a_credential_counts_only_for_its_router_its_terms_and_its_cluster() {
    let secret = Keyring::new(ClusterKey::Secret([1; 32])).authorities(Scheme::Simulated);
    let public = [Authority {
        signer: None,
        ..secret[0].clone()
    }];
    let ticket =
        TokenKey::new(&ca(), CLUSTER, terms(1), [3; 32]).ticket(Scheme::Simulated, &[7; 32]);
    let mut extended = ticket.clone();
    extended.certificate.terms.expires += 1;
    assert!(!extended.is_genuine(Scheme::Simulated, &[7; 32]));
    for credentials in [
        Credentials::new(&[7; 32], &secret, &[]),
        Credentials::new(&[7; 32], &public, &[ticket]),
    ] {
        assert!(credentials.are_genuine(Scheme::Simulated, &[7; 32]));
        assert!(!credentials.are_genuine(Scheme::Simulated, &[8; 32]));
        assert_eq!(
            credentials.ticket(&public[0].key, Some(OTHER_CLUSTER)),
            None
        );
    }
}

#[test]
fn a_decision_counts_only_with_the_signature_of_the_ca_for_this_cluster() {
    #[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
    let mut membership = Membership::new(
        Scheme::Simulated,
        SavedMembership::default(),
        (Duration::ZERO, Instant::now()),
    );
    membership.cluster = Some(CLUSTER);
    membership.trust(&[Authority {
        key: *ca().signing_key(),
        signer: None,
    }]);
    let decision = Decision::Revoked {
        token: terms(1).id,
        host: [7; 32],
        number: 1,
    };
    let of_member = decision
        .clone()
        .sign(&Identity::simulated([6; 32]), CLUSTER);
    let mut relabelled = of_member.clone();
    relabelled.ca = *ca().signing_key();
    for forged in [
        of_member,
        relabelled,
        decision.clone().sign(&ca(), OTHER_CLUSTER),
    ] {
        assert_eq!(membership.merge(&[forged]).0, []);
    }
    membership.merge(&[decision.sign(&ca(), CLUSTER)]);
    assert!(membership.current().is_revoked(&[7; 32]));
}

fn name(host: u8) -> PeerName {
    PeerName::of_key(&[host; 32])
}

fn decide(ledger: &mut Ledger, decisions: Vec<Decision>) {
    let signed = decisions.into_iter().map(|one| one.sign(&ca(), CLUSTER));
    ledger.merge(&Vec::from_iter(signed), |_| true);
}

#[test]
fn old_unused_tokens_are_spent_but_not_a_used_one_between_them() {
    let mut ledger = Ledger::new(*ca().signing_key());
    let expiring = |serial: u32| TokenTerms {
        expires: serial.into(),
        ..terms(serial)
    };
    for serial in 0..300 {
        let before = ledger.hash;
        decide(&mut ledger, vec![Decision::Issued(expiring(serial))]);
        assert_ne!(ledger.hash, before, "anti-entropy would miss it");
    }
    let host = [7; 32];
    let used = Decision::Authorized {
        terms: expiring(20),
        host,
        nickname: "host".to_owned(),
    };
    decide(&mut ledger, vec![used]);

    let compaction = ledger.compaction(40, |_| false);
    assert_eq!(compaction.len(), 2, "one range on each side");
    decide(&mut ledger, compaction);
    for serial in 0..300 {
        let admits = ledger.admits(terms(serial).id, &host).is_ok();
        assert_eq!(admits, serial == 20 || serial >= 40, "token {serial}");
    }
}

#[test]
fn a_lapse_holds_until_a_later_one_replaces_it() {
    let mut ledger = Ledger::new(*ca().signing_key());
    let token = terms(2).id;
    for (host, expected) in [(1_u8, [false, true]), (2, [true, false])] {
        let lapse = Decision::Lapsed {
            token,
            number: host.into(),
            hosts: [name(host)].into(),
        };
        decide(&mut ledger, vec![lapse]);
        let admitted = [1, 2].map(|host| ledger.admits(token, &[host; 32]).is_ok());
        assert_eq!(admitted, expected);
    }
}

#[test]
fn an_open_token_stays_open_while_its_gone_hosts_lapse_and_its_revoked_ones_stay_out() {
    let terms = TokenTerms {
        expires: u64::MAX,
        ..terms(2)
    };
    let key = |host: u16| -> PublicKey { std::array::from_fn(|at| host.to_be_bytes()[at % 2]) };
    let mut ledger = Ledger::new(*ca().signing_key());
    let nickname = "x".repeat(4_000); // Fills the ledger with few hosts.
    let is_thief = |host: u16| host % 4 == 1;
    for host in 0..1_600 {
        decide(
            &mut ledger,
            vec![Decision::Authorized {
                terms,
                host: key(host),
                nickname: nickname.clone(),
            }],
        );
        let lockout = if is_thief(host) {
            ledger.lockout(&key(host), &[terms])
        } else {
            Vec::new()
        };
        decide(&mut ledger, lockout);
        if host % 50 == 0 {
            let compaction = ledger.compaction(0, |other| *other != key(0));
            decide(&mut ledger, compaction);
        }
        assert!(ledger.size < ledger::SIZE_LIMIT, "full after {host} hosts");
    }
    assert_eq!(ledger.authorizing_token(&key(0)), Some(terms.id));
    assert_eq!(ledger.authorizing_token(&key(2)), None);
    assert_eq!(ledger.admits(terms.id, &key(9_999)), Ok(()));
    for thief in (0..1_600).filter(|host| is_thief(*host)).map(key) {
        assert!(ledger.is_revoked(&thief) || ledger.admits(terms.id, &thief).is_err());
    }
}

fn decision() -> impl Strategy<Value = Decision> {
    (
        0..7,
        0..4u32,
        0..4u8,
        proptest::collection::btree_set(0..4u8, 0..4),
    )
        .prop_map(|(kind, serial, host, hosts)| {
            let token = terms(serial).id;
            match kind {
                0 => Decision::Issued(terms(serial)),
                1 => Decision::Closed {
                    token,
                    hosts: hosts.into_iter().map(|host| [host; 32]).collect(),
                },
                2 => Decision::Revoked {
                    token,
                    host: [host; 32],
                    number: 1,
                },
                3 => Decision::Spent {
                    first: token,
                    last: serial + u32::from(host / 2),
                },
                4 => Decision::Excluded {
                    token,
                    hosts: hosts.iter().map(|host| name(*host)).collect(),
                },
                _ => Decision::Authorized {
                    terms: terms(serial),
                    host: [host; 32],
                    nickname: String::new(),
                },
            }
        })
}

proptest! {
    #[test]
    fn the_order_of_decisions_does_not_matter(
        decisions in proptest::collection::vec(decision(), 0..16),
    ) {
        let signed: Vec<_> = decisions
            .into_iter()
            .map(|decision| decision.sign(&ca(), CLUSTER))
            .collect();
        let mut one = Ledger::new(*ca().signing_key());
        let mut two = one.clone();
        one.merge(&signed, |_| true);
        signed
            .chunks(1)
            .rev()
            .for_each(|decision| _ = two.merge(decision, |_| true));
        prop_assert_eq!(one.hash, two.hash);
        prop_assert_eq!(one.merge(&signed, |_| true), []);
    }
}

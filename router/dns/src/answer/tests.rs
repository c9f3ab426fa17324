//! Wire-format queries as containers send them, and their responses.

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::{Message, MessageBuilder, Name, Question, Rtype};
use domain::rdata::{AllRecordData, Soa};
use proptest::prelude::*;
use weft_gossip::PeerName;

use super::super::{Named, Reply, Scope, Transport, Zone, failure, reply};

fn zone() -> Zone {
    let mut zone = Zone::new(vec![
        "10.32.0.0/12".parse().unwrap(),
        "fd00:32::a20:0/108".parse().unwrap(),
    ]);
    let container = |names: &[&str], addresses: &[&str]| Named {
        names: names.iter().map(ToString::to_string).collect(),
        addresses: addresses
            .iter()
            .map(|address| address.parse().unwrap())
            .collect(),
        ..Named::default()
    };
    let here = vec![
        container(&["web", "www"], &["10.32.0.1", "fd00:32::a20:1"]),
        container(&["db"], &["10.32.0.2"]),
    ];
    zone.replace(PeerName::from_u64(1), here);
    zone.replace(
        PeerName::from_u64(2),
        vec![container(&["web"], &["10.40.0.1"])],
    );
    let many = (0..200).map(|last| container(&["many"], &[&format!("10.33.0.{last}")]));
    zone.replace(PeerName::from_u64(3), many.collect());
    zone
}

/// Builds a query. With `size`, it has an OPT record with that UDP payload size.
fn query(name: &str, kind: Rtype, size: Option<u16>) -> Vec<u8> {
    let mut message = MessageBuilder::new_vec();
    message.header_mut().set_id(0x1234);
    message.header_mut().set_rd(true);
    let mut message = message.question();
    message
        .push(Question::new_in(Name::vec_from_str(name).unwrap(), kind))
        .unwrap();
    let mut message = message.additional();
    if let Some(size) = size {
        let opt = |opt: &mut domain::base::message_builder::OptBuilder<'_, Vec<u8>>| {
            opt.set_udp_payload_size(size);
            Ok(())
        };
        message.opt(opt).unwrap();
    }
    message.finish()
}

fn ask(query: &[u8], transport: Transport) -> Message<Vec<u8>> {
    let Reply::Answer(answer) = reply(&zone(), Scope::default(), query, transport) else {
        panic!("no answer")
    };
    let answer = Message::from_octets(answer).unwrap();
    assert!(
        answer.is_answer(Message::from_slice(query).unwrap()),
        "it repeats the question"
    );
    answer
}

/// The data of all records of an answer, as text.
fn data(answer: &Message<Vec<u8>>) -> Vec<String> {
    let records = answer.answer().unwrap().limit_to::<AllRecordData<_, _>>();
    records
        .map(|record| record.unwrap().data().to_string())
        .collect()
}

/// The zone named by the SOA record of a negative response.
fn named_zone(answer: &Message<Vec<u8>>) -> Option<String> {
    let record = answer.authority().unwrap().limit_to::<Soa<_>>().next()?;
    Some(record.unwrap().owner().to_string())
}

fn lookup(name: &str, kind: Rtype) -> (Rcode, Vec<String>, Option<String>) {
    let answer = ask(&query(name, kind, None), Transport::Udp);
    assert!(answer.header().aa() && answer.header().ra() && answer.header().rd());
    (answer.header().rcode(), data(&answer), named_zone(&answer))
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

#[test]
fn a_name_resolves_to_all_its_containers_ignoring_case() {
    for name in ["web.weft.internal", "WEB.Weft.INTERNAL."] {
        assert_eq!(
            lookup(name, Rtype::A),
            (Rcode::NOERROR, words(&["10.32.0.1", "10.40.0.1"]), None)
        );
        assert_eq!(
            lookup(name, Rtype::AAAA),
            (Rcode::NOERROR, words(&["fd00:32::a20:1"]), None)
        );
    }
    assert_eq!(lookup("web.weft.internal", Rtype::ANY).1.len(), 3);
}

#[test]
fn a_ptr_query_returns_the_name_that_no_other_container_has() {
    let found = lookup("1.0.32.10.in-addr.arpa", Rtype::PTR);
    assert_eq!(
        found,
        (Rcode::NOERROR, words(&["www.weft.internal."]), None)
    );
    let six: IpAddr = "fd00:32::a20:1".parse().unwrap();
    let six = Name::<Vec<u8>>::reverse_from_addr(six).unwrap().to_string();
    assert_eq!(lookup(&six, Rtype::PTR).1, words(&["www.weft.internal."]));
    let unassigned = lookup("9.0.32.10.in-addr.arpa", Rtype::PTR);
    assert_eq!(
        unassigned,
        (
            Rcode::NXDOMAIN,
            Vec::new(),
            Some("32.10.in-addr.arpa".to_owned())
        )
    );
}

#[test]
fn a_missing_type_is_nodata_and_a_missing_name_is_nxdomain() {
    let zone = Some("weft.internal".to_owned());
    assert_eq!(
        lookup("db.weft.internal", Rtype::AAAA),
        (Rcode::NOERROR, Vec::new(), zone.clone())
    );
    assert_eq!(
        lookup("db.weft.internal", Rtype::MX),
        (Rcode::NOERROR, Vec::new(), zone.clone())
    );
    assert_eq!(
        lookup("gone.weft.internal", Rtype::A),
        (Rcode::NXDOMAIN, Vec::new(), zone.clone())
    );
    assert_eq!(
        lookup("weft.internal", Rtype::A),
        (Rcode::NOERROR, Vec::new(), zone)
    );
    assert_eq!(
        lookup("weft.internal", Rtype::NS),
        (Rcode::NOERROR, words(&["weft.internal."]), None)
    );
    assert_eq!(lookup("weft.internal", Rtype::SOA).1.len(), 1);
}

#[test]
fn a_name_with_dots_hides_only_the_addresses_and_the_mail_servers_of_a_public_one() {
    let mut zone = zone();
    let mut proxy = Named {
        names: ["proxy.shop".to_owned()].into(),
        addresses: ["10.32.0.9".parse().unwrap()].into(),
        ..Named::default()
    };
    proxy.registration.aliases = vec!["cloud.example".to_owned()];
    zone.replace(PeerName::from_u64(4), vec![proxy]);
    let scope = Scope {
        namespace: Some("shop"),
        ..Scope::default()
    };
    for kind in (1..=300).map(Rtype::from_int) {
        for name in ["cloud.example", "proxy.shop", "nearest.proxy"] {
            let reply = reply(&zone, scope, &query(name, kind, None), Transport::Udp);
            let counts = match reply {
                Reply::Answer(answer) => Some([answer[7], answer[9]]),
                Reply::Forward | Reply::Ignore => None,
            };
            let is_answered = matches!(kind, Rtype::A | Rtype::AAAA | Rtype::MX);
            let expected = is_answered.then_some([u8::from(kind == Rtype::A), 0]);
            assert_eq!(counts, expected, "{name} {kind}");
        }
    }
    for kind in [Rtype::SOA, Rtype::NS] {
        assert_eq!(lookup("web", kind), (Rcode::NOERROR, Vec::new(), None));
    }
}

#[test]
fn other_names_are_forwarded() {
    for name in ["example.com", "gone", "1.1.1.1.in-addr.arpa", "."] {
        let asked = query(name, Rtype::A, Some(4096));
        assert_eq!(
            reply(&zone(), Scope::default(), &asked, Transport::Udp),
            Reply::Forward,
            "{name}"
        );
        let failed = Message::from_octets(failure(&asked)).unwrap();
        assert!(failed.is_answer(Message::from_slice(&asked).unwrap()));
        assert_eq!(failed.header().rcode(), Rcode::SERVFAIL);
    }
}

#[test]
fn a_long_response_is_truncated_over_udp_but_not_tcp() {
    for (size, limit) in [
        (None, 512),
        (Some(100), 512),
        (Some(600), 600),
        (Some(65_000), 1232),
    ] {
        let asked = query("many.weft.internal", Rtype::A, size);
        let answer = ask(&asked, Transport::Udp);
        assert!(answer.header().tc() && answer.as_slice().len() <= limit);
        assert!(
            answer.as_slice().len() + 16 > limit,
            "another A record would fit"
        );
        assert!(data(&answer).len() >= 29);
        assert_eq!(answer.opt().is_some(), size.is_some());
        let whole = ask(&asked, Transport::Tcp);
        assert!(!whole.header().tc());
        assert_eq!(data(&whole).len(), 200);
    }
}

#[test]
fn unsupported_queries_get_the_standard_rcodes() {
    let asked = query("web.weft.internal", Rtype::AXFR, None);
    assert_eq!(ask(&asked, Transport::Tcp).header().rcode(), Rcode::REFUSED);
    let mut chaos = MessageBuilder::new_vec().question();
    chaos
        .push(Question::new(
            Name::vec_from_str("weft.internal").unwrap(),
            Rtype::TXT,
            Class::CH,
        ))
        .unwrap();
    assert_eq!(
        ask(&chaos.finish(), Transport::Udp).header().rcode(),
        Rcode::REFUSED
    );
    let mut update = Message::from_octets(query("weft.internal", Rtype::SOA, None)).unwrap();
    update.header_mut().set_opcode(Opcode::UPDATE);
    assert_eq!(
        ask(update.as_slice(), Transport::Udp).header().rcode(),
        Rcode::NOTIMP
    );
    let mut newer = query("web.weft.internal", Rtype::A, Some(1232));
    // The OPT record ends with: version (1 byte), flags (2), length (2).
    let version = newer.len() - 5;
    newer[version] = 1;
    assert_eq!(ask(&newer, Transport::Udp).opt_rcode(), OptRcode::BADVERS);
    let Reply::Answer(nothing) = reply(&zone(), Scope::default(), &[0; 12], Transport::Udp) else {
        panic!("no answer")
    };
    assert_eq!(
        Message::from_octets(nothing).unwrap().header().rcode(),
        Rcode::FORMERR
    );
}

#[test]
fn multiple_questions_get_a_header_only_formerr() {
    let mut message = MessageBuilder::new_vec().question();
    for _ in 0..200 {
        message
            .push(Question::new_in(
                Name::vec_from_str("web.weft.internal").unwrap(),
                Rtype::A,
            ))
            .unwrap();
    }
    let Reply::Answer(answer) = reply(&zone(), Scope::default(), &message.finish(), Transport::Udp)
    else {
        panic!("no answer")
    };
    let answer = Message::from_octets(answer).unwrap();
    assert_eq!(
        (answer.header().rcode(), answer.as_slice().len()),
        (Rcode::FORMERR, 12)
    );
}

#[test]
fn an_answer_is_never_answered() {
    let mut answer = Message::from_octets(query("web.weft.internal", Rtype::A, None)).unwrap();
    answer.header_mut().set_qr(true);
    assert_eq!(
        reply(&zone(), Scope::default(), answer.as_slice(), Transport::Udp),
        Reply::Ignore
    );
    assert_eq!(
        reply(&zone(), Scope::default(), b"short", Transport::Udp),
        Reply::Ignore
    );
}

proptest! {
    #[test]
    fn no_bytes_make_it_panic(
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
        cut in 0usize..60,
        at in 0usize..60,
        byte in any::<u8>(),
    ) {
        let _ = reply(&zone(), Scope::default(), &bytes, Transport::Udp);
        let mut damaged = query("web.weft.internal", Rtype::A, Some(1232));
        damaged.truncate(damaged.len().saturating_sub(cut));
        if let Some(hit) = damaged.get_mut(at) {
            *hit = byte;
        }
        if let Reply::Answer(answer) = reply(&zone(), Scope::default(), &damaged, Transport::Udp) {
            prop_assert!(answer.len() <= 1232);
        }
        let _ = failure(&damaged);
    }
}

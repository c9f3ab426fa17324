//! The parts that all of Weft's own responses have.

use domain::base::iana::OptRcode;
use domain::base::message_builder::{AdditionalBuilder, AnswerBuilder, StaticCompressor};
use domain::base::{Message, MessageBuilder};

/// The maximum UDP response size in bytes, which avoids IP fragmentation (DNS Flag Day 2020).
pub const MAX_UDP_SIZE: u16 = 1232;
/// The length of a message's header, and that of its first field, in bytes.
const HEADER: usize = 12;
const ID: usize = 2;

type Target = StaticCompressor<Vec<u8>>;

/// Begins the response to a query: its header, and its question. Returns `None` if that cannot be
/// encoded.
pub fn start(query: &Message<&[u8]>, rcode: OptRcode) -> Option<AnswerBuilder<Target>> {
    let mut message = MessageBuilder::from_target(StaticCompressor::new(Vec::new())).ok()?;
    let asked = query.header();
    let header = message.header_mut();
    header.set_id(asked.id());
    header.set_qr(true);
    header.set_opcode(asked.opcode());
    header.set_rd(asked.rd());
    header.set_ra(true);
    header.set_rcode(rcode.rcode());

    let mut questions = message.question();
    // Several questions could exceed the maximum response size.
    if let Ok(asked) = query.sole_question() {
        questions.push(asked).ok()?;
    }
    Some(questions.answer())
}

/// Ends a response, with an OPT record if the query has one. Returns `None` if that does not fit.
pub fn finish(
    mut additional: AdditionalBuilder<Target>,
    query: &Message<&[u8]>,
    rcode: OptRcode,
) -> Option<Vec<u8>> {
    if query.opt().is_some() {
        let pushed = additional.opt(|opt| {
            opt.set_udp_payload_size(MAX_UDP_SIZE);
            opt.set_rcode(rcode);
            Ok(())
        });
        pushed.ok()?;
    }
    Some(additional.finish().into_target())
}

/// Builds an error response without records. It is empty if the query has no header.
pub fn error(query: &[u8], rcode: OptRcode) -> Vec<u8> {
    let query = Message::from_octets(query).ok();
    let response =
        query.and_then(|query| finish(start(&query, rcode)?.additional(), &query, rcode));
    response.unwrap_or_default()
}

/// Builds the SERVFAIL response to a query.
pub fn failure(query: &[u8]) -> Vec<u8> {
    error(query, OptRcode::SERVFAIL)
}

/// Turns an earlier response into that to a query with the same [`Question`](crate::Question). It
/// gets the query's ID, and the case of its name, which some clients choose at random.
pub fn repeat(response: &[u8], query: &[u8]) -> Vec<u8> {
    let mut response = response.to_vec();
    for (own, asked) in response.iter_mut().zip(query).take(ID) {
        *own = *asked;
    }
    let name = response.iter_mut().zip(query).skip(HEADER);
    name.take_while(|(own, asked)| **own != 0 && own.eq_ignore_ascii_case(asked))
        .for_each(|(own, asked)| *own = *asked);
    response
}

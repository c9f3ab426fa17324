//! What a stub does while the router is away: it repeats its last answer for a name that Weft has
//! had, or fails. Such a name never gets an outside answer, and all others go on resolving.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::DnsVerdict;
use weft_dns_message::{Question, repeat};

use super::{Names, Next, Resolver, reverse_address};

/// The most questions that a stub remembers. The oldest gives way.
const LIMIT: usize = 512;
/// The length of the longest response that is remembered, in bytes.
const MAX_RESPONSE: usize = 4096;

/// A container's query.
pub(crate) struct Asked<'a> {
    pub(crate) query: &'a [u8],
    pub(crate) question: Question,
    pub(crate) by_tcp: bool,
    pub(crate) at: Instant,
}

/// The router's response, and when it was asked. `None` stands for a name that Weft has, but that
/// this container does not see.
type Remembered = (Option<Vec<u8>>, Instant);

/// The router's last verdicts for one container, by the question and whether it came by TCP.
#[derive(Debug, Default)]
pub(crate) struct Memory(BTreeMap<(Question, bool), Remembered>);

impl Asked<'_> {
    fn key(&self) -> (Question, bool) {
        (self.question.clone(), self.by_tcp)
    }
}

impl Memory {
    /// Whether there is an answer to repeat, so that the query need not wait for the router.
    pub(crate) fn has_answer(&self, asked: &Asked<'_>) -> bool {
        matches!(self.0.get(&asked.key()), Some((Some(_), _)))
    }

    /// Decides where a query goes. `verdict` is `None` if the router is away. `is_local` says
    /// whether Docker's resolver has the name itself.
    pub(crate) fn next(
        &mut self,
        resolver: &Resolver,
        asked: &Asked<'_>,
        verdict: Option<DnsVerdict>,
        names: &Names,
        is_local: impl FnOnce() -> bool,
    ) -> Next {
        let question = &asked.question;
        if resolver.is_for_link(question) {
            return Next::Docker;
        }
        if let Some(DnsVerdict::Answer(response)) = &verdict {
            self.remember(asked, Some(response));
        }
        let is_answered = matches!(verdict, Some(DnsVerdict::Answer(_)));
        if is_answered || question.is_public() {
            return resolver.next(verdict);
        }

        let heard_at = names.heard_at(&question.name, &resolver.networks);
        if verdict.is_some() && !heard_at.is_some_and(|at| names.may_be_lost(at, asked.at)) {
            self.0.remove(&asked.key());
            if heard_at.is_some() {
                self.remember(asked, None);
            }
            return resolver.next(verdict);
        }

        let is_in_range = reverse_address(&question.name)
            .is_some_and(|address| resolver.subnets.iter().any(|net| net.contains(&address)));
        let is_ours = match self.0.get(&asked.key()) {
            Some((Some(response), _)) => return Next::Respond(repeat(response, asked.query)),
            Some((None, foreign_at)) => heard_at.is_some_and(|at| at >= *foreign_at),
            None => heard_at.is_some() || is_in_range || question.is_in_domain(),
        };
        // Docker's resolver would forward any other type.
        let may_be_local = question.is_for_container() || (is_in_range && question.is_for_name());
        if is_ours && !(may_be_local && is_local()) {
            Next::Fail
        } else {
            resolver.next(verdict)
        }
    }

    fn remember(&mut self, asked: &Asked<'_>, response: Option<&Vec<u8>>) {
        if response.is_some_and(|response| response.len() > MAX_RESPONSE) {
            self.0.remove(&asked.key());
            return;
        }
        self.0.insert(asked.key(), (response.cloned(), asked.at));
        if self.0.len() > LIMIT {
            let oldest = self.0.iter().min_by_key(|(_, (_, at))| *at);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                self.0.remove(&key);
            }
        }
    }
}

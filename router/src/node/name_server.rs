//! The reports of the DNS server.

use std::time::Instant;

use super::Node;
use crate::status::drops::refused_queries;

impl Node {
    /// Handles a report of the DNS server.
    pub fn handle_name_server(&mut self, event: weft_dns::Event, now: Instant) {
        match event {
            weft_dns::Event::State(result) => self.observed.name_server = Some(result),
            // The daemon saves these.
            weft_dns::Event::Former(_) => {}
            weft_dns::Event::Refused(queries) => {
                self.observed
                    .drops
                    .add(refused_queries(queries), &self.local.drop_subjects(), now);
            }
        }
    }
}

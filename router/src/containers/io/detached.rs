//! Cleanup after a detach: records the event for `weft events`, and removes the namespace's
//! `resolv.conf`.

use std::collections::VecDeque;
use std::path::Path;

use weft_api::Attachment;

use super::resolver::ResolverFiles;

/// The number of detach events kept for `weft events`, which polls four times a second.
const REMEMBERED: usize = 128;

/// The most recently detached attachments, oldest first, with sequence numbers from 1.
#[derive(Debug, Default)]
pub(crate) struct Detached(VecDeque<(u64, Attachment)>);

impl Detached {
    /// Records a detach event. If this was the namespace's last attachment (`was_last`), also
    /// removes its `resolv.conf` so that a new namespace with the same name does not inherit the
    /// file. If the router cannot write to `/etc`, `weft detach` removes the file instead.
    pub(crate) fn add(&mut self, attachment: Attachment, was_last: bool) {
        if was_last && let Some(resolver) = ResolverFiles::of(Path::new(&attachment.netns)) {
            resolver.remove();
        }
        let number = self.0.back().map_or(1, |(last, _)| last + 1);
        self.0.push_back((number, attachment));
        if self.0.len() > REMEMBERED {
            self.0.pop_front();
        }
    }

    pub(crate) fn list(&self) -> Vec<(u64, Attachment)> {
        self.0.iter().cloned().collect()
    }
}

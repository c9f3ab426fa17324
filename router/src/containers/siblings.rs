//! Takes the attachments of a container with several networks for one container.
//!
//! It has an attachment on each network, and these are *siblings*. Each has the aliases of its own
//! network. Policies and egress IPs select all siblings by the names of any, and a VIP sends its
//! clients only to the first that has the name.

use std::collections::BTreeSet;

use weft_api::Registration;

use super::Containers;
use super::attachments::Attachment;

/// The full names that an attachment's siblings have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SiblingNames {
    /// Those that it lacks.
    pub(crate) further: Box<[String]>,
    /// Those of its own that an earlier sibling has too.
    pub(crate) taken: Box<[String]>,
}

impl SiblingNames {
    /// Compares an attachment's registration and names with those of each of its container.
    pub(super) fn new<'a, N: IntoIterator<Item = &'a String>>(
        (registration, own): (&Registration, N),
        all: impl Iterator<Item = (&'a Registration, N)>,
    ) -> Self {
        let own = BTreeSet::from_iter(own);
        let mut further = BTreeSet::new();
        let mut taken = BTreeSet::new();
        for (sibling, names) in all {
            let is_earlier = sibling.position() < registration.position();
            for name in names {
                if !own.contains(name) {
                    further.insert(name);
                } else if is_earlier {
                    taken.insert(name);
                }
            }
        }
        Self {
            further: further.into_iter().cloned().collect(),
            taken: taken.into_iter().cloned().collect(),
        }
    }

    /// Whether the attachment stands for its container under this name of its own.
    pub(crate) fn leaves(&self, name: &str) -> bool {
        self.taken.iter().all(|taken| taken != name)
    }
}

impl Containers {
    /// Returns the names of a local attachment's siblings.
    pub(crate) fn sibling_names(&self, attachment: &Attachment) -> SiblingNames {
        let container = &attachment.registration.container;
        if container.is_none() {
            return SiblingNames::default();
        }
        let all = self
            .connected()
            .filter(|one| one.registration.container == *container);
        SiblingNames::new(
            (&attachment.registration, &attachment.names),
            all.map(|one| (&one.registration, &one.names)),
        )
    }
}

//! The event queue, ordered by time and then by insertion.

use std::collections::BTreeMap;
use std::time::Duration;

use super::World;

/// A host's index.
pub(super) type HostId = usize;

/// A scheduled action on the world.
type Event = Box<dyn FnOnce(&mut World)>;

/// The pending events.
#[derive(Default)]
pub(super) struct Events {
    planned: BTreeMap<(Duration, u64), Event>,
    count: u64,
}

impl Events {
    /// Schedules an event.
    pub(super) fn plan(&mut self, at: Duration, event: impl FnOnce(&mut World) + 'static) {
        self.count += 1;
        self.planned.insert((at, self.count), Box::new(event));
    }

    /// Takes the next event, if it happens by `until`.
    pub(super) fn next(&mut self, until: Duration) -> Option<(Duration, Event)> {
        let next = self.planned.first_entry()?;
        let (at, _) = *next.key();
        (at <= until).then(|| (at, next.remove()))
    }

    /// The number of pending events.
    pub(super) fn len(&self) -> usize {
        self.planned.len()
    }
}

//! Keeps the flow cache's two filters on every port of the bridge.
//!
//! They come last, so the latch and the filters of other programs see each frame first. Only speed
//! depends on them, so a port that cannot have them goes without.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::OnceLock;

use crate::error::Error;
use crate::io::tc::{self, Device, Hook, Program, Qdisc};
use crate::tracked::{Step, Tracked};

/// `tc` gives a filter without a priority the one before this.
pub(super) const PRIORITY: u16 = u16::MAX;

/// The programs for frames that enter the bridge, and for those that leave it.
pub(super) static PROGRAMS: OnceLock<[OwnedFd; 2]> = OnceLock::new();

/// The flow cache's filters on the ports of one bridge.
pub(super) struct CacheFilters {
    handle: u32,
    /// The ports that this process has dealt with, each with whether it has got the filters.
    settled: BTreeMap<u32, bool>,
}

impl CacheFilters {
    pub(super) fn new(handle: u32) -> Self {
        Self {
            handle,
            settled: BTreeMap::new(),
        }
    }

    pub(super) fn is_on() -> bool {
        PROGRAMS.get().is_some()
    }

    pub(super) fn is_settled(&self, index: u32) -> bool {
        self.settled.contains_key(&index)
    }

    /// Returns the indexes of the ports that have got the filters.
    pub(super) fn ports(&self) -> Vec<u32> {
        let ports = self.settled.iter().filter(|(_, has_them)| **has_them);
        ports.map(|(index, _)| *index).collect()
    }

    /// Forgets all but these ports, and those that should have the filters but have not got them.
    pub(super) fn retain(&mut self, kept: &BTreeSet<u32>) {
        self.settled
            .retain(|index, has_them| kept.contains(index) && *has_them == Self::is_on());
    }

    pub(super) fn forget(&mut self, index: u32) {
        self.settled.remove(&index);
    }

    /// Gives a port this process's programs, or takes an earlier one's away if the cache is off.
    pub(super) async fn settle(&mut self, device: &Device<'_>, qdisc: Option<Qdisc>) {
        let result = async {
            match (qdisc, Self::is_on()) {
                (Some(Qdisc::Ingress), _) | (None, false) => return Ok(false),
                (Some(Qdisc::Clsact), false) => return self.remove(device).await.map(|()| false),
                (None, true) => device.add_clsact().await?,
                (Some(Qdisc::Clsact), true) => {}
            }
            for filter in self.filters() {
                device.write(filter).await?;
            }
            Ok::<_, Error>(true)
        };
        let has_them = result.await.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to write the flow cache's tc filters");
            false
        });
        self.settled.insert(device.index, has_them);
    }

    pub(super) async fn remove(&self, device: &Device<'_>) -> Result<(), Error> {
        for filter in self.filters() {
            device.remove(filter).await?;
        }
        Ok(())
    }

    /// Compares one of the [`Self::ports`] with the kernel.
    pub(super) async fn difference(
        &self,
        device: &Device<'_>,
    ) -> Result<Vec<Step<tc::Listed>>, Error> {
        let mut observed = device.filters(PRIORITY).await?;
        observed.retain(|filter| filter.handle == self.handle);
        Ok(Tracked::from_iter(self.filters().map(tc::Listed::from)).difference(observed))
    }

    fn filters(&self) -> [tc::Filter<'static>; 2] {
        [(Hook::Ingress, 0), (Hook::Egress, 1)].map(|(hook, at)| tc::Filter {
            hook,
            priority: PRIORITY,
            handle: self.handle,
            program: match PROGRAMS.get() {
                Some(programs) => Program::Extended(programs[at].as_fd()),
                None => Program::Classic(&[]),
            },
            redirect: None,
        })
    }
}

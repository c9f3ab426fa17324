//! The two ways in which a cluster begins. They divide the range differently, so later faults meet
//! other rings.

use std::time::Duration;

use anyhow::Result;
use weft_gossip::ClusterId;

use crate::{Host, deadline};

/// One seed in this many draws the election. The number is odd, because chaos takes other choices
/// from the low bits.
const SEEDS_PER_ELECTION: u64 = 5;
const LIMIT: Duration = Duration::from_secs(40);

/// How a cluster begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Founding {
    /// As with `weft init` and the DaemonSet: every router is given the cluster ID, and one takes
    /// the whole range.
    OneHost,
    /// As with hosts that are set up from identical files: the routers vote, and share the range.
    Election,
}

impl Founding {
    /// Returns the variant of a seed.
    pub fn draw(seed: u64) -> Self {
        if seed.is_multiple_of(SEEDS_PER_ELECTION) {
            Self::Election
        } else {
            Self::OneHost
        }
    }

    /// Returns the cluster ID that the routers have before their first start.
    pub fn cluster_id(self) -> Option<ClusterId> {
        (self == Self::OneHost).then(|| ClusterId::from_bytes([0x1d; 16]))
    }

    /// Returns the flag of `weft launch` for [`Self::cluster_id`].
    pub fn flag(self) -> Option<String> {
        self.cluster_id().map(|id| format!("--cluster-id={id}"))
    }

    /// Founds the cluster on a host whose router has been launched. An election needs no command.
    ///
    /// # Errors
    /// When the router has not done so in time.
    pub fn found_on(self, host: &Host) -> Result<()> {
        if self == Self::OneHost {
            deadline::until("the cluster is founded", LIMIT, || {
                host.expect(&["found", "--force"]).map(Some)
            })?;
        }
        Ok(())
    }
}

//! The entries that reserve the static IPs of pods.

use super::{ClusterKind, Origin};
use crate::containers::entries::Reservation;

impl ClusterKind for Reservation {
    const ORIGIN: Origin = Origin::Kubernetes;

    fn name(address: &Self::Id) -> String {
        format!("static-ip/{address}")
    }

    fn describe(&self, _: &Self::Id) -> Option<String> {
        Some(self.name.clone())
    }
}

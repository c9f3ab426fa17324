//! The cluster ID, the incarnation and the dial targets, which a router keeps across restarts.

use std::net::SocketAddr;

use weft_gossip::{ClusterId, PeerName};

/// The launch parameters that a router saves across restarts.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    /// The cluster that this router belongs to; `None` until it has founded or joined one.
    pub cluster_id: Option<ClusterId>,
    /// The number of times this router has started. Each new value is saved before it is gossiped.
    pub incarnation: u64,
    /// The peers on the command line of the last launch. A launch with the same list leaves `targets` unchanged.
    pub launched_with: Vec<String>,
    /// The dial targets, as the user entered them.
    pub targets: Vec<String>,
    /// The targets whose peer has left the cluster. They are dialled, but their silence is no problem.
    pub vacant_targets: Vec<String>,
    /// The addresses at which the gateways of other sites were seen.
    pub gateways: Vec<(PeerName, SocketAddr)>,
}

impl Launch {
    /// Updates the targets from the peers given on the command line.
    ///
    /// If `given` is empty or unchanged since the last launch, the targets stay as `peer add` and `peer forget` left
    /// them. Otherwise `given` replaces the previous command-line peers, and targets from `peer add` are kept.
    /// With `resume`, no target is removed.
    pub fn adopt_targets(&mut self, given: &[String], resume: bool) {
        if given.is_empty() || given == self.launched_with.as_slice() {
            return;
        }
        let before = std::mem::replace(&mut self.launched_with, given.to_vec());
        if !resume {
            self.targets.retain(|target| !before.contains(target));
        }
        let new: Vec<String> =
            given.iter().filter(|target| !self.targets.contains(target)).cloned().collect();
        self.targets.extend(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(list: &[&str]) -> Vec<String> {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_first_launch_takes_the_peers_it_is_given() {
        let mut state = Launch::default();
        state.adopt_targets(&words(&["b", "c"]), false);
        assert_eq!(state.targets, words(&["b", "c"]));
    }

    #[test]
    fn the_same_launch_again_keeps_what_was_added_and_forgotten() {
        let mut state = Launch::default();
        state.adopt_targets(&words(&["b", "c"]), false);
        state.targets = words(&["c", "d"]);
        state.adopt_targets(&words(&["b", "c"]), false);
        assert_eq!(state.targets, words(&["c", "d"]));
        state.adopt_targets(&[], false);
        assert_eq!(state.targets, words(&["c", "d"]));
    }

    #[test]
    fn targets_added_to_a_launch_without_peers_survive_a_restart_with_and_without_peers() {
        let mut state = Launch::default();
        state.adopt_targets(&[], false);
        state.targets = words(&["b"]);
        state.adopt_targets(&[], false);
        assert_eq!(state.targets, words(&["b"]));
        state.adopt_targets(&words(&["x"]), false);
        assert_eq!(state.targets, words(&["b", "x"]));
    }

    #[test]
    fn other_peers_on_the_command_line_take_the_place_of_those_given_before_unless_resumed() {
        let mut state = Launch::default();
        state.adopt_targets(&words(&["b"]), false);
        state.targets = words(&["b", "d"]);
        let mut resumed = state.clone();
        resumed.adopt_targets(&words(&["x"]), true);
        assert_eq!(resumed.targets, words(&["b", "d", "x"]));
        state.adopt_targets(&words(&["x"]), false);
        assert_eq!(state.targets, words(&["d", "x"]));
    }
}

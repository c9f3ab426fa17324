//! Gathers the input of [`weft_kube::other_network`].

use std::fs;
use std::path::{Path, PathBuf};

use tokio::sync::watch;
use tokio::time::Instant;
use weft_api::{Problem, Status};
use weft_kube::other_network::{ForeignPods, LocalPods, check_configuration};
use weft_kube::unsupported;

/// The extensions of the files that containerd and CRI-O read.
const EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];

/// What the policy task, which watches the pods, passes on about those of this node.
#[derive(Default)]
pub(crate) struct PodsHere {
    pub(crate) addresses: watch::Sender<LocalPods>,
    /// The names of those that ask for a bandwidth limit.
    pub(crate) shaped: watch::Sender<Vec<String>>,
}

/// Watches for signs of another pod network on this node.
pub(crate) struct OtherNetwork {
    conf_dir: PathBuf,
    pods: watch::Receiver<LocalPods>,
    shaped: watch::Receiver<Vec<String>>,
    foreign: ForeignPods,
}

impl OtherNetwork {
    pub(crate) fn new(conf_dir: PathBuf, pods: &PodsHere) -> Self {
        Self {
            conf_dir,
            pods: pods.addresses.subscribe(),
            shaped: pods.shaped.subscribe(),
            foreign: ForeignPods::default(),
        }
    }

    /// Waits until the pods have changed in a way that [`Self::problems`] must see.
    pub(crate) async fn changed(&mut self) {
        while self.pods.changed().await.is_ok() {
            if self.foreign.needs_check(&self.pods.borrow()) {
                return;
            }
        }
        std::future::pending().await
    }

    pub(crate) fn problems(&mut self, status: &Status) -> impl Iterator<Item = Problem> + use<> {
        let first = first_configuration(&self.conf_dir);
        let unshaped = first
            .as_ref()
            .and_then(|(_, text)| unsupported::bandwidth(&self.shaped.borrow(), text));
        let shadowed = first.and_then(|(file, text)| check_configuration(&file, &text));
        let pods = self.foreign.check(
            &self.pods.borrow(),
            &status.attachments,
            Instant::now().into_std(),
        );
        shadowed.into_iter().chain(pods).chain(unshaped)
    }
}

/// Returns the name and the text of the file that the runtime uses; `None` if it cannot be read.
fn first_configuration(directory: &Path) -> Option<(String, String)> {
    let paths = fs::read_dir(directory)
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let first = paths.filter(|path| is_configuration(path)).min()?;
    let name = first.file_name()?.to_string_lossy().into_owned();
    let text = fs::read_to_string(&first).ok()?;
    Some((name, text))
}

fn is_configuration(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    path.is_file() && EXTENSIONS.iter().any(|known| extension == *known)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_a_new_address_or_the_end_of_a_foreign_pod_wakes_the_reconciler() {
        let address = IpAddr::from([10, 244, 0, 2]);
        let here = PodsHere::default();
        let pods = &here.addresses;
        pods.send_replace(LocalPods::from([("a/old".into(), [address].into())]));
        let mut network = OtherNetwork::new(PathBuf::new(), &here);
        let now = Instant::now().into_std();
        network.foreign.check(&pods.borrow(), &[], now);

        pods.send_modify(|pods| drop(pods.insert("a/new".into(), [].into())));
        assert!(network.changed().now_or_never().is_none());

        pods.send_modify(|pods| drop(pods.insert("a/new".into(), [address].into())));
        assert!(network.changed().now_or_never().is_some());
        network.foreign.check(&pods.borrow(), &[], now);

        pods.send_modify(|pods| drop(pods.remove("a/old")));
        assert!(network.changed().now_or_never().is_some());
        assert!(network.changed().now_or_never().is_none());
    }
}

//! Who is where: the containers of this host and of the others, as policies see them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::PodName;
use weft_policy::{Object, Objects, Pod, labels};

use crate::node::{
    attachments::Attachment,
    config::Settings,
    containers::Containers,
    names::{self, Directory, Listed},
};

/// All containers that policies can be about.
pub(in crate::node) struct Everybody<'a> {
    pub(super) here: Vec<Local>,
    /// The containers on other hosts. Kubernetes tells of its pods itself.
    pub(super) elsewhere: Vec<&'a Listed>,
}

impl<'a> Everybody<'a> {
    pub(in crate::node) fn new(containers: &Containers, names: &'a Directory, settings: &Settings) -> Self {
        let local = |attachment: &Attachment| Local {
            id: attachment.key.id.clone(),
            names: attachment.names.iter().cloned().collect(),
            pod: attachment.pod_name().cloned(),
            host_end: settings.host_end(&attachment.key),
            addresses: containers.all_addresses(attachment),
            link_local: attachment.mac.link_local().into(),
        };
        Self {
            here: containers.connected().map(local).collect(),
            elsewhere: names.elsewhere().map(|(_, one)| one).collect(),
        }
    }

    /// Returns these policies together with all containers. Our own containers come first, in order.
    pub(super) fn objects(&self, policies: Vec<Object>) -> Objects {
        let container = |name, id: Option<&String>, names: Vec<&String>, addresses: &BTreeSet<IpAddr>| Pod {
            name,
            labels: labels(
                id.map(|id| ("id", id.clone()))
                    .into_iter()
                    .chain(names.into_iter().flat_map(|name| name_labels(name))),
            ),
            addresses: addresses.clone(),
            ..Pod::default()
        };
        let ours = self
            .here
            .iter()
            .map(|one| container(one.id.clone(), Some(&one.id), one.names.iter().collect(), &one.addresses));
        let others = self.elsewhere.iter().map(|one| {
            container(one.shown(), one.id.as_ref(), one.named.names.iter().collect(), &one.named.addresses)
        });
        Objects { pods: ours.chain(others).collect(), policies, ..Objects::default() }
    }

    /// Whether any container is in a group.
    pub(super) fn has_groups(&self) -> bool {
        let here = self.here.iter().map(|one| names::group(&one.names));
        here.chain(self.elsewhere.iter().map(|one| names::group(&one.named.names)))
            .any(|group| group.is_some())
    }
}

/// A container of this host.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) id: String,
    pub(super) names: Vec<String>,
    /// What Kubernetes calls it.
    pub(super) pod: Option<PodName>,
    /// The name of its interface on the host.
    pub(super) host_end: Option<String>,
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The address that its kernel makes by itself.
    pub(super) link_local: IpAddr,
}

impl Local {
    /// Returns its name for people: that of its pod, one of its names, or its id.
    pub(super) fn shown(&self) -> String {
        let pod = self.pod.as_ref().map(PodName::to_string);
        pod.or_else(|| best_name(&self.names)).unwrap_or_else(|| self.id.clone())
    }
}

impl Listed {
    /// Returns its name for people.
    pub(super) fn shown(&self) -> String {
        best_name(&self.named.names).or_else(|| self.id.clone()).unwrap_or_default()
    }
}

/// Returns the shortest name. Docker gives a container that of its service, its own, and its id.
fn best_name<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let is_id = |name: &str| name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    names.into_iter().min_by_key(|name| (is_id(weft_api::split_name(name).0), name.len())).cloned()
}

/// Returns the labels by which policies select a container with this full name.
fn name_labels(full: &str) -> impl Iterator<Item = (&'static str, String)> {
    let group = weft_api::split_name(full).1.map(|group| ("group", group.to_owned()));
    [("name", full.to_owned())].into_iter().chain(group)
}

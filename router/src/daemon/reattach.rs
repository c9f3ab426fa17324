//! Gives containers a default route by attaching them again, as `weft expose` does.
//!
//! A host that becomes a gateway has to do so for all its containers. They go in batches: the calls
//! of one batch share a reconcile pass and a write of the state file, the event loop serves its
//! peers between two batches, and few file descriptors are open at a time.

use std::collections::BTreeSet;

use tokio::sync::oneshot;
use weft_api::{ApiError, Attachment, Response};

use crate::api::io::server::IncomingCall;
use crate::containers::attachments::LinkKey;
use crate::io::capabilities;
use crate::node::Node;

/// The containers that wait for a default route.
#[derive(Default)]
pub(super) struct Reattach {
    waiting: BTreeSet<LinkKey>,
    /// The replies to the calls of the current batch.
    running: Vec<oneshot::Receiver<Result<Response, ApiError>>>,
}

impl Reattach {
    pub(super) fn add(&mut self, key: LinkKey) {
        self.waiting.insert(key);
    }

    /// Returns the calls of the next batch; none while the last one is running.
    pub(super) fn poll_batch(&mut self, node: &Node) -> Vec<IncomingCall> {
        if !self.running.is_empty() {
            return Vec::new();
        }
        let keys = std::iter::from_fn(|| self.waiting.pop_first()).take(Attachment::BATCH);
        let lacking = Vec::from_iter(keys.filter_map(|key| node.lacking_default_route(&key)));
        lacking.iter().filter_map(|one| self.open(one)).collect()
    }

    /// Opens a container's namespace. This fails if the router lacks the capability to enter it, as
    /// it does when it runs as a service.
    fn open(&mut self, attachment: &Attachment) -> Option<IncomingCall> {
        let opened = capabilities::with_namespace_access(|| attachment.again())
            .map_err(anyhow::Error::from)
            .and_then(|opened| Ok(opened?));
        let opened = opened.inspect_err(|error| {
            tracing::info!(
                netns = attachment.netns,
                %error,
                "cannot update a container's default route; run `weft expose`"
            );
        });
        let (request, descriptors) = opened.ok()?;
        let (reply, receiver) = oneshot::channel();
        self.running.push(receiver);
        Some(IncomingCall {
            request,
            descriptors: Some(descriptors),
            reply,
        })
    }

    /// Waits until the next batch is due. Cancel safe.
    pub(super) async fn due(&mut self) {
        while let Some(reply) = self.running.last_mut() {
            let _ = reply.await;
            self.running.pop();
        }
        if self.waiting.is_empty() {
            std::future::pending::<()>().await;
        }
    }
}

//! The queue by which requests from the sockets reach the control loop, and the callers that wait for its answers.

mod cni_times;

use std::{collections::BTreeMap, time::Instant};

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use weft_api::{ApiError, CallTimes, Descriptors, Request, Response};

use crate::node::CallId;
use cni_times::CniTimes;

/// A request that waits for its answer. If the caller has gone away, `reply` is closed.
#[derive(Debug)]
pub struct Call {
    /// The request.
    pub request: Request,
    /// The descriptors of the namespace, for requests that need one.
    pub descriptors: Option<Descriptors>,
    /// Where the answer goes. If it is dropped without an answer, the caller learns that the router is stopping.
    pub reply: oneshot::Sender<Result<Response, ApiError>>,
}

/// Sends a request to the control loop and waits for the answer, at most as long as the request allows.
///
/// When the caller goes away, this future is dropped, which closes `reply`.
pub(super) async fn ask(
    calls: &mpsc::Sender<Call>,
    request: Request,
    descriptors: Option<Descriptors>,
) -> Result<Response, ApiError> {
    let allowance = request.allowance();
    let ending = || ApiError::no_router("the router is stopping");
    let asked = async {
        let (reply, answer) = oneshot::channel();
        calls.send(Call { request, descriptors, reply }).await.map_err(|_| ending())?;
        answer.await.map_err(|_| ending())?
    };
    let late = |_| ApiError::not_now(format!("the router did not answer within {} s", allowance.as_secs()));
    timeout(allowance, asked).await.map_err(late)?
}

/// The callers that wait for an answer of the control loop.
#[derive(Default)]
pub struct Callers {
    waiting: BTreeMap<CallId, Caller>,
    next: u64,
    cni_times: CniTimes,
}

struct Caller {
    reply: oneshot::Sender<Result<Response, ApiError>>,
    descriptors: Option<Descriptors>,
    /// The verb of a CNI call, and when it came.
    cni: Option<(&'static str, Instant)>,
}

impl Callers {
    /// Keeps the caller of a call. Returns the number of the call, and its request.
    pub fn add(&mut self, call: Call, now: Instant) -> (CallId, Request) {
        let id = CallId(self.next);
        self.next += 1;
        let cni = cni_times::verb(&call.request).map(|verb| (verb, now));
        self.waiting.insert(id, Caller { reply: call.reply, descriptors: call.descriptors, cni });
        (id, call.request)
    }

    /// Returns the descriptors that came with a call.
    pub fn take_descriptors(&mut self, call: CallId) -> Option<Descriptors> {
        self.waiting.get_mut(&call)?.descriptors.take()
    }

    /// Answers a call. If its caller has gone away, nobody needs the answer.
    pub fn answer(&mut self, call: CallId, result: Result<Response, ApiError>) {
        let Some(caller) = self.waiting.remove(&call) else { return };
        if let Some((verb, began)) = caller.cni {
            self.cni_times.add(verb, began.elapsed(), result.is_err());
        }
        let _ = caller.reply.send(result);
    }

    /// Returns how long the calls of the CNI plugin have taken.
    pub fn cni_times(&self) -> Vec<CallTimes> {
        self.cni_times.list()
    }
}

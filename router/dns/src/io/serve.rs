//! The server loop: reads queries and sends responses. Each forwarded query runs in its own task.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc::Sender;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use weft_dns_message::failure;
use weft_dns_message::io::{read, write};

use super::{Event, Shared, Sockets, upstream};
use crate::answer::refusal;
use crate::slots::Slots;
use crate::{Client, Reply, Transport};

/// The read and write timeout of a TCP connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time that a new container's query waits for the container's names and namespace to
/// become known. It is shorter than the 4 s timeout of Docker's resolver.
const NAMES_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the server reports refused queries, and checks that the bridge of its sockets still
/// exists.
const INTERVAL: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
/// How many former names are reported per [`INTERVAL`], on average. Each report is written whole.
const FORMER_RATE: usize = 64;
/// The maximum size of a UDP query, in bytes. Longer datagrams are truncated.
const MAX_QUERY_SIZE: usize = 4096;

/// A task that is aborted on drop, for example when it is evicted from `Slots`.
struct Task(JoinHandle<()>);

impl Task {
    fn is_done(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Running tasks, by the [account](crate::Clients::account) of their client.
type Tasks = Slots<Option<IpAddr>, Task>;

/// Serves queries for as long as the bridge is the one that the sockets are bound to.
pub(super) async fn serve(
    sockets: Sockets,
    shared: &Arc<Shared>,
    events: &Sender<Event>,
    is_same_bridge: impl Fn() -> bool,
) {
    let udp = Arc::new(sockets.udp);
    let mut waiting = Tasks::new(shared.slots);
    let mut connections = Tasks::new(shared.slots.div_ceil(2));
    let mut check = tokio::time::interval(INTERVAL);
    let mut hours = tokio::time::interval(HOUR);
    hours.reset(); // The first tick would come at once.
    let mut buffer = vec![0; MAX_QUERY_SIZE];
    let mut is_accepting = true;
    let mut reported: usize = 0;
    loop {
        tokio::select! {
            received = udp.recv_from(&mut buffer) => {
                let Ok((length, from)) = received else { continue };
                handle_datagram(&udp, shared, &mut waiting, from, &buffer[..length]);
            }
            accepted = sockets.tcp.accept(), if is_accepting => {
                let (stream, from) = match accepted {
                    Ok(accepted) => accepted,
                    Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                    // After `EMFILE` the listener stays readable, so an immediate retry would
                    // spin. TCP pauses until the next tick, while UDP is still served.
                    Err(_) => {
                        is_accepting = false;
                        continue;
                    }
                };
                let connection = serve_connection(stream, Arc::clone(shared), from.ip());
                // Without a slot the stream is dropped, which closes the connection.
                try_spawn(&mut connections, shared, from.ip(), connection);
            }
            _ = hours.tick() => shared.zone_mut().handle_hour(),
            _ = check.tick() => {
                is_accepting = true;
                if !is_same_bridge() {
                    return;
                }
                // While the control plane is busy, the counts of refused and evicted tasks add up
                // for a later report.
                let Ok(permit) = events.try_reserve() else { continue };
                let mut losses = Vec::from_iter(waiting.take_losses());
                losses.extend(connections.take_losses());
                if !losses.is_empty() {
                    permit.send(Event::Refused(losses));
                    continue;
                }
                reported = reported.saturating_sub(FORMER_RATE);
                if reported == 0 && let Some(names) = shared.zone_mut().take_former() {
                    reported = names.len();
                    permit.send(Event::Former(names));
                }
            }
        }
    }
}

/// Answers a UDP query at once if the zone can, and otherwise in a task.
fn handle_datagram(
    udp: &Arc<UdpSocket>,
    shared: &Arc<Shared>,
    waiting: &mut Tasks,
    from: SocketAddr,
    query: &[u8],
) {
    let answer = match reply(shared, from.ip(), query, Transport::Udp) {
        Reply::Ignore => return,
        Reply::Answer(answer) if !awaits_names(shared, from.ip()) => answer,
        Reply::Answer(_) | Reply::Forward => {
            let later = answer_later(Arc::clone(udp), Arc::clone(shared), from, query.to_vec());
            if try_spawn(waiting, shared, from.ip(), later) {
                return;
            }
            failure(query)
        }
    };
    // Ignore send errors: the client retries if it gets no response.
    let _ = udp.try_send_to(&answer, from);
}

/// Spawns `work` for a sender. Returns false if the sender gets no slot.
fn try_spawn(
    tasks: &mut Tasks,
    shared: &Shared,
    sender: IpAddr,
    work: impl Future<Output = ()> + Send + 'static,
) -> bool {
    tasks.release(Task::is_done);
    let account = shared.clients().account(sender);
    tasks.take(account, || Task(tokio::spawn(work)))
}

/// Looks up a query in the zone, in the scope of its sender.
pub(super) fn reply(shared: &Shared, sender: IpAddr, query: &[u8], transport: Transport) -> Reply {
    // The clients are not locked during the lookup.
    let client = shared.clients().get(sender).cloned();
    let scope = client.as_deref().map(Client::scope).unwrap_or_default();
    crate::reply(&shared.zone(), scope, query, transport)
}

pub(super) fn awaits_names(shared: &Shared, sender: IpAddr) -> bool {
    shared
        .clients()
        .get(sender)
        .is_some_and(|client| client.awaits_names)
}

/// Waits until the namespace of the sender is known.
async fn wait_for_names(shared: &Shared, sender: IpAddr) {
    loop {
        // Subscribe before the check, so that a change in between is not missed.
        let changed = shared.clients_changed.notified();
        if !awaits_names(shared, sender) {
            return;
        }
        changed.await;
    }
}

/// Resolves a query, forwarding it to the host's resolvers if necessary; `None` if the message is
/// not a query. `was_known` says whether the sender was a container when this task began.
async fn answer(
    shared: &Shared,
    sender: IpAddr,
    was_known: bool,
    query: &[u8],
    transport: Transport,
) -> Option<Vec<u8>> {
    // A name's meaning depends on the sender's namespace, which Docker reveals only after the
    // container has started. On timeout, the query is answered without one.
    let _ = timeout(NAMES_TIMEOUT, wait_for_names(shared, sender)).await;
    match reply(shared, sender, query, transport) {
        Reply::Answer(answer) => Some(answer),
        Reply::Ignore => None,
        Reply::Forward => {
            let mut resolvers = upstream::resolvers();
            resolvers.retain(|resolver| {
                let mut clients = shared.clients();
                // Fail closed: a detached container's policies are no longer known.
                let has_left = was_known && clients.get(sender).is_none();
                !has_left && clients.may_forward(sender, *resolver, transport)
            });
            if resolvers.is_empty() {
                return Some(refusal(query));
            }
            let response = shared.forwarder.ask(&resolvers, query, transport).await;
            Some(response.unwrap_or_else(|| failure(query)))
        }
    }
}

/// Answers a UDP query that must be forwarded or must wait for the sender's namespace.
async fn answer_later(udp: Arc<UdpSocket>, shared: Arc<Shared>, from: SocketAddr, query: Vec<u8>) {
    let was_known = shared.clients().get(from.ip()).is_some();
    if let Some(answer) = answer(&shared, from.ip(), was_known, &query, Transport::Udp).await {
        let _ = udp.try_send_to(&answer, from);
    }
}

/// Answers the queries of one TCP connection in order.
async fn serve_connection(mut stream: TcpStream, shared: Arc<Shared>, sender: IpAddr) {
    let was_known = shared.clients().get(sender).is_some();
    while let Ok(Ok(query)) = timeout(IDLE_TIMEOUT, read(&mut stream)).await {
        // One segment can hold thousands of queries, which must not starve other clients.
        tokio::task::yield_now().await;
        let Some(answer) = answer(&shared, sender, was_known, &query, Transport::Tcp).await else {
            return;
        };
        let Ok(Ok(())) = timeout(IDLE_TIMEOUT, write(&mut stream, &answer)).await else {
            return;
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, Clients};

    #[tokio::test]
    async fn a_query_that_outlives_its_container_is_not_forwarded() {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let from = socket.local_addr().unwrap();
        let starting = Client {
            addresses: vec![from.ip()],
            awaits_names: true,
            is_internal: true,
            ..Client::default()
        };
        let shared = Arc::new(Shared::default());
        *shared.clients() = Clients::new([starting], Arc::default());

        let query = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x07example\x03org\0\0\x01\0\x01";
        let later = answer_later(Arc::clone(&socket), Arc::clone(&shared), from, query.into());
        let exit = async {
            *shared.clients() = Clients::default();
            shared.clients_changed.notify_waiters();
        };
        socket.writable().await.unwrap();
        tokio::join!(biased; later, exit);

        let mut response = [0; 512];
        let received = timeout(IDLE_TIMEOUT, socket.recv(&mut response)).await;
        assert_eq!(response[..received.unwrap().unwrap()], refusal(query));
    }
}

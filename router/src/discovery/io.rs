//! The thread that serves the discovery socket, and the control loop's handle to it.
//!
//! The two share only an inbox, which holds at most one entry for each host. So no client can make
//! the control loop wait. A response is written in chunks as its client reads them, so a slow one
//! holds little memory.

mod responses;

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use axum::Router;
use nix::sys::socket::SockType;
use tokio::net::UnixListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::Update;
use super::catalogue::Catalogue;
use super::request::RequestError;
use crate::api::io::limit::Bounded;
use crate::api::io::socket::{SocketFile, bind_private};
use crate::io::clock;
use responses::Connection;

/// The most connections. A further one ends the oldest, whose client then connects again.
const CONNECTIONS: usize = 128;
/// A stream of events has no end of its own.
const LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long the catalogue is kept without a client. Prometheus asks once a minute by default.
const IDLE_TIME: Duration = Duration::from_secs(300);
/// How long a request waits for the catalogue before it is refused.
const CATALOGUE_TIMEOUT: Duration = Duration::from_secs(2);
/// A stopping server waits until no container has been listed or inspected for this long. Traefik
/// inspects each container of a list, and drops the routes of those for which that fails.
const QUIET_TIME: Duration = Duration::from_millis(100);

/// The update that the thread has yet to take.
#[derive(Debug, Default)]
struct Inbox {
    update: Mutex<Option<Update>>,
    is_filled: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The state of the thread, which its connections share.
#[derive(Debug)]
struct Server {
    /// `None` without a subscription, and until its first update.
    catalogue: watch::Sender<Option<Catalogue>>,
    is_subscribed: watch::Sender<bool>,
    is_stopping: watch::Sender<bool>,
    /// When the catalogue was last asked for; `None` if it never was.
    last_use: Mutex<Option<Instant>>,
}

impl Server {
    /// Reads the catalogue. Without one, it subscribes and waits for the first update.
    async fn read<T>(
        &self,
        read: impl FnOnce(&Catalogue) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        *lock(&self.last_use) = Some(Instant::now());
        self.is_subscribed
            .send_if_modified(|is_subscribed| !std::mem::replace(is_subscribed, true));
        let mut catalogue = self.catalogue.subscribe();
        let _ = timeout(CATALOGUE_TIMEOUT, catalogue.wait_for(Option::is_some)).await;
        let catalogue = catalogue.borrow();
        read(catalogue.as_ref().ok_or(RequestError::Unavailable)?)
    }

    /// Applies the updates, and ends the subscription when it has no clients.
    async fn follow(&self, inbox: &Inbox) -> Infallible {
        loop {
            let _ = timeout(IDLE_TIME, inbox.is_filled.notified()).await;
            // Each stream of events has a receiver.
            let is_idle = self.catalogue.receiver_count() == 0
                && lock(&self.last_use).is_none_or(|time| time.elapsed() >= IDLE_TIME);
            let update = lock(&inbox.update).take();
            if is_idle {
                self.is_subscribed.send_if_modified(std::mem::take);
                self.catalogue.send_replace(None);
            } else if let Some(update) = update {
                self.catalogue.send_modify(|catalogue| match catalogue {
                    _ if update.is_first => *catalogue = Some(Catalogue::new(update)),
                    Some(catalogue) => catalogue.apply(update, clock::unix_time()),
                    None => {}
                });
            }
        }
    }

    /// Ends the streams of events, and returns once the clients have finished with their lists.
    async fn drain(&self) {
        self.is_stopping.send_replace(true);
        loop {
            let quiet_at = lock(&self.last_use).map(|time| time + QUIET_TIME);
            match quiet_at.filter(|time| *time > Instant::now()) {
                Some(time) => sleep_until(time).await,
                None => return,
            }
        }
    }

    async fn serve(self, listener: UnixListener, inbox: &Inbox, stop: impl Future) {
        let server = Arc::new(self);
        let service = Router::new()
            .fallback(responses::respond)
            .with_state(Arc::clone(&server))
            .into_make_service_with_connect_info::<Connection>();
        let listener = Bounded::ending_oldest(listener, CONNECTIONS, LIFETIME);
        let stopped = async {
            stop.await;
            server.drain().await;
        };
        tokio::select! {
            _ = axum::serve(listener, service).into_future() => {}
            _ = server.follow(inbox) => {}
            () = stopped => {}
        }
    }
}

/// Lets any user of a container that mounts the socket's directory connect, provided that the
/// directory above keeps the users of the host out, as under systemd.
fn open_to_mounts(socket: &Path) -> std::io::Result<()> {
    let directory = fs::canonicalize(socket.with_file_name("."))?;
    let above = fs::metadata(directory.parent().unwrap_or(&directory))?;
    if above.permissions().mode() & 0o077 == 0 {
        fs::set_permissions(socket, Permissions::from_mode(0o666))?;
        fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// The handle to the thread. Dropping it removes the socket, and ends the thread.
#[derive(Debug)]
pub(crate) struct DiscoverySocket {
    inbox: Arc<Inbox>,
    is_subscribed: watch::Receiver<bool>,
    running: oneshot::Sender<Infallible>,
    file: SocketFile,
}

impl DiscoverySocket {
    /// Listens at `path`. Its directory stays when the router ends, because containers mount it.
    pub(crate) fn spawn(path: &Path) -> anyhow::Result<Self> {
        let (listener, mut file) = bind_private(path, SockType::Stream)?;
        open_to_mounts(path)?;
        let (running, stop) = oneshot::channel();
        let (subscription, is_subscribed) = watch::channel(false);
        let server = Server {
            catalogue: watch::Sender::new(None),
            is_subscribed: subscription,
            is_stopping: watch::Sender::new(false),
            last_use: Mutex::new(None),
        };
        let inbox = Arc::new(Inbox::default());
        let for_thread = Arc::clone(&inbox);
        let serve = move || -> std::io::Result<()> {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build()?.block_on(async {
                let listener = UnixListener::from_std(listener)?;
                server.serve(listener, &for_thread, stop).await;
                Ok(())
            })
        };
        thread::Builder::new()
            .name("weft-discovery".to_owned())
            .spawn(|| {
                if let Err(error) = serve() {
                    tracing::error!(%error, "cannot serve the discovery socket");
                }
            })?;
        file.keep_directories();
        Ok(Self {
            inbox,
            is_subscribed,
            running,
            file,
        })
    }

    /// Waits until the thread starts a subscription or ends it; `None` if the thread has died.
    pub(crate) async fn next_subscription(&mut self) -> Option<bool> {
        self.is_subscribed.changed().await.ok()?;
        Some(*self.is_subscribed.borrow_and_update())
    }

    pub(crate) fn send(&self, update: Update) {
        lock(&self.inbox.update)
            .get_or_insert_default()
            .merge(update);
        self.inbox.is_filled.notify_one();
    }

    /// Returns once the thread has ended. It has no timeout, so the caller must apply one.
    pub(crate) async fn stop(mut self) {
        drop(self.running);
        while self.is_subscribed.changed().await.is_ok() {}
        drop(self.file);
    }
}

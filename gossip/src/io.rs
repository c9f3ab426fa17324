//! The shell of a mesh: TCP and QUIC over tokio. It decides nothing.
//!
//! [`Transport`] owns the listeners and all connections:
//!
//! ```text
//!  accept tasks ─┐ bounded                       ┌── execute(Output::Dial | Send | Close)
//!  dial tasks  ──┼──────────► Transport::next ───┤
//!  readers     ──┤            (TransportEvent)   └─► the kernel; a writer where it has no room
//!  writers     ──┘
//! ```
//!
//! Tasks wait for the control loop when it is busy: the queue of reports is bounded, so TCP and QUIC slow down the other side. The
//! control loop never waits for a task. Dropping the transport ends all tasks.

mod connection;
mod quic;
mod resolve;
mod tcp;
mod transport;

pub use quic::port::{OpenPort, QuicInbox, is_quic};
pub use transport::{AcceptToken, Transport, TransportEvent};

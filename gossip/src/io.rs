//! The I/O layer of the mesh: TCP and QUIC over tokio. It makes no protocol decisions.
//!
//! [`Transport`] owns the listeners and all connections:
//!
//! ```text
//!  accept tasks ─┐ bounded                       ┌── execute(Output::Dial | Send | Close)
//!  dial tasks  ──┼──────────► Transport::next ───┤
//!  readers     ──┤            (TransportEvent)   └─► the socket, or a writer task
//!  writers     ──┘                                   if the socket would block
//! ```
//!
//! The report channel is bounded, so tasks block while the control loop is busy, and TCP or QUIC
//! flow control slows down the sender. The control loop never waits for a task. Dropping the
//! transport aborts all tasks.

mod connection;
mod entropy;
mod quic;
mod resolve;
pub mod supervisor;
mod tcp;
mod transport;

pub use quic::port::{OpenPort, QuicInbox, is_quic};
pub use transport::{AcceptToken, Transport, TransportEvent};

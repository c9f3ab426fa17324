//! The state that a router keeps across restarts: its contents, when it is written, and the files
//! that hold it.

mod durability;
pub mod io;
pub(crate) mod names;
mod pacing;
mod schema;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use durability::Durability;
pub(crate) use pacing::DirectoryPacer;
pub use state::State;

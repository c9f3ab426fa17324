//! The state that a router keeps across restarts: its contents, when it is written, and the files that hold it.

mod durability;
pub mod io;
mod schema;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use durability::Durability;
pub use state::State;

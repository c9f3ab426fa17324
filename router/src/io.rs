//! System calls that several features share: the clock, signals, directories, capabilities and the
//! allocator.
//!
//! System calls that only one feature needs are in the `io` module of that feature.

pub(crate) mod capabilities;
pub mod clock;
pub(crate) mod directory;
pub mod signals;
#[expect(
    unsafe_code,
    reason = "the allocator and a resource limit; nothing else in this crate is unsafe"
)]
mod sys;
#[cfg(test)]
pub(crate) mod testing;

pub use sys::WipedMemory;
pub(crate) use sys::{forbid_core_dumps, trim_heap};

/// Awaits an optional future. With `None`, never completes.
pub(crate) async fn or_never<T>(event: Option<impl Future<Output = T>>) -> T {
    match event {
        Some(event) => event.await,
        None => std::future::pending().await,
    }
}

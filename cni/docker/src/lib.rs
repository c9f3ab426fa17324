//! The client for the Docker Engine API, which the plugin and `weft init` share.

mod io {
    pub(crate) mod engine;
}

pub use io::engine::{Response, send};

//! What Weft's programs do alike: they read files, flags and variables, and write the log.
//!
//! The CNI plugin does without this crate. Its input comes from a container runtime, not from
//! people, and it must stay small.
//!
//! # Example
//!
//! ```
//! use weft_program::value;
//!
//! assert_eq!(value::switch(" False"), Ok(false));
//! assert!(value::items("a, b,").eq(["a", "b"]));
//! ```

mod io;
pub mod value;

pub use io::{file, flags, log};

//! Access to the operating system: files, the command line, the environment and stderr.

pub mod file;
pub mod flags;
pub mod log;

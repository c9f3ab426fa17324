//! The operating system's random number generator.

use rand::{TryRng as _, rngs::SysRng};

use crate::Entropy;

impl Entropy {
    /// Creates a source that reads from the operating system. It panics if a read fails.
    pub fn system() -> Self {
        Self::new(|bytes| {
            SysRng
                .try_fill_bytes(bytes)
                .expect("the operating system's random number generator is available");
        })
    }
}

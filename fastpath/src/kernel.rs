//! The top-level interface to the kernel state of one bridge: [`Fastpath`] reads and changes it,
//! and the monitors report changes by other programs.

mod io;

pub use io::{
    AddressChange, AddressMonitor, Converged, Fastpath, KernelNotification, Monitor, attach,
};

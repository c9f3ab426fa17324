//! Pods: the CNI plugin on real hosts, called by a runtime of our own, by containerd, and by
//! attackers.

mod alone;
mod conformance;
mod containerd;
mod daemonset;
mod dual_stack;
mod faults;
mod handover;
mod hostile;
mod install;
mod policies;
mod ports;
mod reboot;
mod runtime;
mod service;
mod static_ips;
mod storm;

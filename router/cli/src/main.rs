//! The `weft` binary: the router daemon and its client.

use weft_router::io::WipedMemory;

// Zeroes freed memory, so that no old session keys stay on the heap.
#[global_allocator]
static MEMORY: WipedMemory = WipedMemory;

fn main() -> std::process::ExitCode {
    weft_cli::main().into()
}

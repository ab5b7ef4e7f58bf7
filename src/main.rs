//! The executable. It passes its arguments to [`nodenomad_cmd`], which determines the exit code.

use nodenomad_machine::heap;

/// Memory is often allocated on one thread and freed on another, which mimalloc handles efficiently.
#[global_allocator]
static ALLOCATOR: heap::Allocator = heap::Allocator;

fn main() -> std::process::ExitCode {
    heap::disable_auto_purge();
    nodenomad_cmd::main(std::env::args_os())
}

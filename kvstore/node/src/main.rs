//! The binary; everything is in the library.

use std::process::ExitCode;

/// With the allocator of glibc, a node keeps more and more memory that it has freed (docs/decisions/0039-jemalloc.md).
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    #[cfg(feature = "rdma")]
    kvkeep_verbs::install();
    kvkeep_node::cli::main()
}

//! kvkeepd with real devices, for tests/rdma. Unlike the node's feature `rdma`, this reuses the node's compiled library, and leaves
//! the kvkeepd of the other tests in place.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    kvkeep_verbs::install();
    kvkeep_node::cli::main()
}

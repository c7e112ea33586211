//! The real devices of `kvkeep-rdma`: RoCE v2 and InfiniBand, through rdma-core's libibverbs.
//!
//! The bindings are generated here because the packaged server is static, whereas the crates `ibverbs` and `sideway` need the
//! shared library.

#![cfg(feature = "rdma-core")]

mod completions;
mod context;
mod device;
mod diagnosis;
mod pair;
mod region;

#[allow(warnings, unsafe_op_in_unsafe_fn, clippy::all, clippy::undocumented_unsafe_blocks, reason = "generated")]
mod sys {
    include!(concat!(env!("OUT_DIR"), "/verbs.rs"));
}

/// Lets [`kvkeep_rdma::Card::open`] find this host's devices. Until that is called, none is touched.
pub fn install() {
    kvkeep_rdma::device::install(diagnosis::LIBRARY, device::open);
}

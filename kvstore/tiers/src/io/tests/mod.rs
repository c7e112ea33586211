//! One suite for every engine ([`conformance`]), tests for some engines only ([`engines`]), the coordinator ([`flushing`]),
//! and the simulated disk itself ([`unkind`]).

mod conformance;
mod engines;
mod flushing;
#[path = "../../../../../tests/server/src/seeds.rs"]
mod seeds;
#[path = "../../../../../tests/server/src/skip.rs"]
mod skip;
mod unkind;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

const PAGE: usize = IO_ALIGN;

/// Runs a future to its end on its own runtime.
fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// A buffer of `pages` pages. Every 8 bytes have `tag` and their position.
fn filled(pages: usize, tag: u32) -> IoBuf {
    let mut buf = IoBuf::alloc(pages * PAGE);
    for (n, word) in buf.as_mut_slice().as_chunks_mut().0.iter_mut().enumerate() {
        *word = (u64::from(tag) << 32 | n as u64).to_le_bytes();
    }
    buf
}

/// A buffer that counts when its memory is released.
fn watched(pages: usize, drops: &Arc<AtomicUsize>) -> IoBuf {
    struct Guard(Arc<AtomicUsize>);
    impl Drop for Guard {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
    IoBuf::alloc_with(pages * PAGE, Arc::new(Guard(Arc::clone(drops))))
}

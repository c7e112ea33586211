//! The cancel flag. With it, a client takes back memory that a server may be writing, even if the server was stopped.
//!
//! A server that was stopped in the middle of a copy continues when it is resumed. By then, its client may have given up the
//! call and use the memory for something else. So both share one 32-bit integer in shared memory (`CancelFlag` in the
//! proto):
//!
//! ```text
//! bit 31: cancelled, set by the client, never cleared within a call | bits 30..0: running copies, counted by the server
//!
//! server, before a copy: add 1, read the old value: cancelled -> subtract 1, and do not copy
//! server, after a copy:  subtract 1, read the old value: cancelled -> discard what was copied (for a put)
//! client: set bit 31, read the old value: 0 copies -> the memory belongs to the client again, permanently
//!                                         else     -> it does once the count is 0, or the server process has ended
//! ```
//! Each side decides with one atomic step. Either the server has increased the count before the client cancelled, and the
//! client sees it, or the server sees bit 31. Nothing else is needed, and neither side waits for the other.
//!
//! An integer belongs to one call. Another call may use it only after the first one was answered: if the server begins a
//! call after the client has cancelled it, it must still find bit 31.
//!
//! The order of the bytes in the memory follows from the integer alone, because every step on it is a read-modify-write (or
//! a load) that acquires and releases. If a client finds the count at 0, it has read the value of the server's last step, or
//! a later value in the same release sequence. So everything that was copied happens before it. If the server was allowed to
//! copy, its first step comes before the cancellation in the modification order of the integer, and its copy ends before its
//! last step. The server uses what it copied only if its last step also comes before the cancellation, and so before
//! everything that the client writes afterwards. (The copy function fences its streaming stores.)
//!
//! The functions use a trait, so that a test can run them under its own scheduler (`tests/shuttle`). That scheduler explores
//! only sequentially consistent interleavings. The paragraph above proves the rest.
//!
//! Closing the connection would not stop a copy, and a client may not kill the server. Memory that is pinned for a GPU cannot
//! be replaced by another mapping, and copying through the SDK would add a pass to every get. A part that was being copied, at
//! most one for each copying thread, is `in_doubt` until the count is 0, or until a second after the server's process has
//! ended. A client without a flag must wait for the reply.

use std::sync::atomic::{AtomicU32, Ordering};

/// The bit that marks the call as cancelled.
pub const REVOKED: u32 = 1 << 31;
/// Bytes of a flag, and its alignment.
pub const CANCEL_FLAG_BYTES: usize = 4;

/// A 32-bit integer that two processes share. Every operation is sequentially consistent.
pub trait SharedWord {
    /// Adds, wrapping; returns the old value.
    fn add(&self, n: u32) -> u32;
    /// Sets bits; returns the old value.
    fn set(&self, bits: u32) -> u32;
    /// Returns the value.
    fn get(&self) -> u32;
}

impl SharedWord for AtomicU32 {
    fn add(&self, n: u32) -> u32 {
        self.fetch_add(n, Ordering::SeqCst)
    }

    fn set(&self, bits: u32) -> u32 {
        self.fetch_or(bits, Ordering::SeqCst)
    }

    fn get(&self) -> u32 {
        self.load(Ordering::SeqCst)
    }
}

/// Called by the server before a copy. `false`: the client has taken its memory back; do not touch it.
#[must_use]
pub fn begin_copy(word: &impl SharedWord) -> bool {
    let may = word.add(1) & REVOKED == 0;
    if !may {
        word.add(1u32.wrapping_neg());
    }
    may
}

/// Called by the server after a copy. `false`: the client has taken its memory back meanwhile. Do not use what was copied
/// from it.
#[must_use]
pub fn end_copy(word: &impl SharedWord) -> bool {
    word.add(1u32.wrapping_neg()) & REVOKED == 0
}

/// Called by the client to take its memory back. `true`: the memory belongs to the client, and nothing is copied any more.
/// `false`: see [`is_settled`].
#[must_use]
pub fn revoke(word: &impl SharedWord) -> bool {
    word.set(REVOKED) & !REVOKED == 0
}

/// Whether the memory belongs to the client again after [`revoke`].
pub fn is_settled(word: &impl SharedWord) -> bool {
    word.get() == REVOKED
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revoked_word_lets_no_copy_begin_and_tells_of_one_that_began_before() {
        let word = AtomicU32::new(0);
        assert!(begin_copy(&word));
        assert!(!revoke(&word));
        assert!(!begin_copy(&word));
        assert!(!is_settled(&word));
        assert!(!end_copy(&word));
        assert!(is_settled(&word));
        assert!(revoke(&AtomicU32::new(0)));
    }
}

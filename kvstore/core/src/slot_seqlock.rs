//! A seqlock over the entry of a slot. A reader in another process uses it to check that the slot was not reused while it
//! copied.
//!
//! Slots are reused, and the entry of a slot says for which part. A reader that has mapped the file copies the payload first
//! and reads the entry afterwards, as with any seqlock. But it never retries: a part that was replaced is a miss.
//!
//! ```text
//! server   state = EMPTY | the slot is reused | payload | generation and the rest | state = PUBLISHED
//! reader                     payload | state is PUBLISHED? | generation is the expected one?
//! ```
//! The reader loads the state before the generation. In the opposite order, it could see the old generation, then miss the
//! whole update by the server, and then see the state PUBLISHED of another part.
//!
//! **Why this is enough**, on any memory model, for a reader that expects generation `g`:
//! - If it copied only bytes of `g`, both results are correct.
//! - If it copied a byte of a later use, the writer of that byte got the slot's memory after the state was cleared. (The
//!   clearing happens before: locks and the bitmap of units pass the slot on.) Before its first byte, the writer called
//!   [`reused`], a release fence. The reader's acquire fence comes after its load of that byte. So the clearing happens
//!   before the reader's load of the state. That load returns EMPTY (a miss), or the PUBLISHED of a later use, which is a
//!   release store after the generation of that use. The reader loads the state with acquire, so the generation that it
//!   loads next is that one or a later one, never `g`.
//!
//! A generation is loaded in two halves. The halves of two later generations can only form `g` if there are 2^32
//! reservations between them, all during three loads.
//!
//! The functions use traits, so that a test can run them under its own scheduler (`tests/shuttle`). That scheduler explores
//! only sequentially consistent interleavings. The proof above shows that the fences are enough.

use std::sync::atomic::{Ordering, fence};

/// The slot is empty, or its part is not complete yet.
pub const STATE_EMPTY: u32 = 0;
/// `PUBL`: the slot has a part.
pub const STATE_PUBLISHED: u32 = u32::from_le_bytes(*b"PUBL");
/// Offset of the state in an entry: `docs/reference/formats.md`, arena file.
pub const STATE_AT: usize = 0;
/// Offset of the generation, 8 bytes.
pub const GENERATION_AT: usize = 8;

/// An entry as its server writes it. There is one writer at a time.
pub trait EntryWriter {
    /// Plain writes. Others can see them in any order.
    fn write(&mut self, at: usize, bytes: &[u8]);
    /// Stores a 32-bit integer, little-endian, after everything that was written before.
    fn store_last(&mut self, at: usize, word: u32);
}

/// An entry as a reader sees it, possibly in another process.
pub trait EntryReader {
    /// Loads a 32-bit integer, little-endian, before everything that is loaded later.
    fn load_first(&self, at: usize) -> u32;
}

/// Writes an entry and makes it valid. The slot's payload must be complete. `entry` is the whole entry; its state is
/// ignored.
///
/// # Panics
/// If `entry` is shorter than a state.
pub fn publish(to: &mut impl EntryWriter, entry: &[u8]) {
    let body = STATE_AT + 4;
    to.write(body, &entry[body..]);
    to.store_last(STATE_AT, STATE_PUBLISHED);
}

/// Marks the slot as empty. Call this before its memory is reused.
pub fn clear(to: &mut impl EntryWriter) {
    to.store_last(STATE_AT, STATE_EMPTY);
}

/// Call this before the first write to memory that readers of an earlier use may still read. On x86 this is no instruction:
/// stores become visible in order, and the locked instruction that passed the memory on has flushed the streaming stores.
pub fn reused() {
    fence(Ordering::Release);
}

/// Whether the slot had this generation during the whole copy. `false`: discard what was copied.
pub fn is_still(entry: &impl EntryReader, generation: u64) -> bool {
    // The fence orders the loads of the copy before the loads of the entry.
    fence(Ordering::Acquire);
    // The order matters, see above.
    entry.load_first(STATE_AT) == STATE_PUBLISHED
        && u64::from(entry.load_first(GENERATION_AT)) == generation & 0xffff_ffff
        && u64::from(entry.load_first(GENERATION_AT + 4)) == generation >> 32
}

//! The ids of the former branches of a session. The SDK creates branches, and the server deletes them with their session.
//!
//! ```text
//! bob~branch-5c0f3a9e71d2                  the id of the session, and 12 random digits
//! BEGINNING~HASH~branch-5c0f3a9e71d2       if the whole id of the session leaves no space for them
//! ```
//! The id alone makes a session a branch, so it stays one after an export and an import.

use kvkeep_core::session::MAX_SESSION_ID_BYTES;

const MARK: &str = "~branch-";
const DIGITS: usize = 12;
const MAX_STEM_BYTES: usize = MAX_SESSION_ID_BYTES - MARK.len() - DIGITS;
const HASH_BYTES: usize = 16;

/// Returns the text with which the ids of all branches of a session begin.
pub fn prefix(session: &str) -> String {
    if session.len() <= MAX_STEM_BYTES {
        return format!("{session}{MARK}");
    }
    let max_bytes = MAX_STEM_BYTES - 1 - 2 * HASH_BYTES;
    let beginning = (0..=max_bytes).rev().find_map(|end| session.get(..end)).unwrap_or_default();
    let hash = ring::digest::digest(&ring::digest::SHA256, session.as_bytes());
    format!("{beginning}~{}{MARK}", hex::encode(&hash.as_ref()[..HASH_BYTES]))
}

/// Returns the id for a new branch of a session.
pub fn make(session: &str, random: [u8; DIGITS / 2]) -> String {
    prefix(session) + &hex::encode(random)
}

/// Returns the [`prefix`] of the session to which a branch belongs. `None`: this is not the id of a branch.
pub fn prefix_in(id: &str) -> Option<&str> {
    let (prefix, digits) = id.split_at_checked(id.len().checked_sub(DIGITS)?)?;
    (prefix.ends_with(MARK) && digits.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(prefix)
}

/// Returns whether `id` is that of a branch of `session`.
pub fn is_branch_of(id: &str, session: &str) -> bool {
    prefix_in(id).is_some_and(|found| found == prefix(session))
}

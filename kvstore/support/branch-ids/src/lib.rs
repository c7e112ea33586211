//! The ids of the former branches of a session. The SDK creates branches, and the server deletes them with their session.
//!
//! ```text
//! bob~branch-5c0f3a9e71d2CHECKSUM             the id of the session, 12 random digits, and a checksum of all that in 8 digits
//! BEGINNING~HASH~branch-5c0f3a9e71d2CHECKSUM  if the whole id of the session leaves no space for them
//! ```
//! The id alone makes a session a branch, so it stays one after an export and an import. The checksum keeps an id that a user has
//! chosen from being taken for one.

use kvkeep_core::session::MAX_SESSION_ID_BYTES;

const MARK: &str = "~branch-";
const RANDOM_BYTES: usize = 6;
const CHECKSUM_BYTES: usize = 4;
const DIGITS: usize = 2 * (RANDOM_BYTES + CHECKSUM_BYTES);
const MAX_STEM_BYTES: usize = MAX_SESSION_ID_BYTES - MARK.len() - DIGITS;
const HASH_BYTES: usize = 16;

/// Returns the text with which the ids of all branches of a session begin.
pub fn prefix(session: &str) -> String {
    if session.len() <= MAX_STEM_BYTES {
        return format!("{session}{MARK}");
    }
    let max_bytes = MAX_STEM_BYTES - 1 - 2 * HASH_BYTES;
    let beginning = (0..=max_bytes).rev().find_map(|end| session.get(..end)).unwrap_or_default();
    format!("{beginning}~{}{MARK}", hash(session, HASH_BYTES))
}

/// Returns the first bytes of the SHA-256 of a text, in hexadecimal.
fn hash(text: &str, bytes: usize) -> String {
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref()[..bytes])
}

/// Returns the id for a new branch of a session.
pub fn make(session: &str, random: [u8; RANDOM_BYTES]) -> String {
    let checked = prefix(session) + &hex::encode(random);
    format!("{checked}{}", hash(&checked, CHECKSUM_BYTES))
}

/// Returns the [`prefix`] of the session to which a branch belongs. `None`: this is not the id of a branch.
pub fn prefix_in(id: &str) -> Option<&str> {
    let prefix = id.get(..id.len().checked_sub(DIGITS)?).filter(|prefix| prefix.ends_with(MARK))?;
    let (checked, checksum) = id.split_at_checked(id.len() - 2 * CHECKSUM_BYTES)?;
    (checksum == hash(checked, CHECKSUM_BYTES)).then_some(prefix)
}

/// Returns the id of the session to which a branch belongs, or its beginning and hash if it is too long.
pub fn stem_in(id: &str) -> Option<&str> {
    stem_of(prefix_in(id)?)
}

/// Returns the session id in a [`prefix`], or its beginning and hash if the id is too long.
pub fn stem_of(prefix: &str) -> Option<&str> {
    prefix.strip_suffix(MARK)
}

/// Returns how the id of the session begins whose [`prefix`] this is. `None`: it is no such prefix.
pub fn beginning_in(prefix: &str) -> Option<&str> {
    let stem = stem_of(prefix)?;
    let abbreviated =
        stem.rsplit_once('~').filter(|(_, hash)| hash.len() == 2 * HASH_BYTES && stem.len() + 4 > MAX_STEM_BYTES);
    Some(abbreviated.map_or(stem, |(beginning, _)| beginning))
}

/// Returns whether `id` is that of a branch of `session`.
pub fn is_branch_of(id: &str, session: &str) -> bool {
    prefix_in(id).is_some_and(|found| found == prefix(session))
}

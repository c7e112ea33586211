//! The seeds of random tests, which are the same in every run unless `KVKEEP_SEED` is set. `make test-random` finds a test by its use of
//! these functions. Crates that do not depend on this one include the file with `#[path]`.

#![allow(dead_code, reason = "most crates that include this file need only one of its functions")]

use std::ops::Range;

/// Environment variable with the seed of a test run.
pub const SEED_VARIABLE: &str = "KVKEEP_SEED";

/// Returns the seed in [`SEED_VARIABLE`], or `default`.
///
/// # Panics
/// If the variable is no number.
pub fn seed_or(default: u64) -> u64 {
    let Ok(text) = std::env::var(SEED_VARIABLE) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{SEED_VARIABLE} must be a number, and it is {text:?}"))
}

/// Returns `default`, or as many seeds beginning with the one in [`SEED_VARIABLE`].
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let first = seed_or(default.start);
    first..first + (default.end - default.start)
}

//! Bytes that follow from a block's key: [`part_bytes`] compress like KV cache, and [`payload`] do not compress.
//!
//! These loops touch every byte of a benchmark or test. In a crate of their own they can be fully optimized, while their large
//! callers compile quickly.

pub mod part_bytes;
pub mod payload;

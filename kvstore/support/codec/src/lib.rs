//! Compression of KV cache.
//!
//! ```text
//! part ── encode ──> | frame | frame | ... ── decode ──> part       each frame names its codec, and is decoded alone
//! ```
//! Read in this order: `frame` (the format, and the choice of a codec) -> `bf16` (the default codec) -> `huffman` -> `int8g`
//! (lossy). `docs/benchmarks.md` has ratios and speeds.
//!
//! Frames have no checksums. The caller compares the decoded bytes with the checksums of the part, which also detects a bug in a
//! lossless codec. `unsafe` is only in `bf16`, for vector instructions.

mod bf16;
mod frame;
mod huffman;
mod int8g;
mod isa;
pub mod synthetic;
mod types;

pub use frame::{FRAME_BYTES, Frame, Frames, decode, encode, encode_with, max_encoded_len, shrinks};
pub use int8g::Rows;
pub use isa::Isa;
pub use types::{Codec, Encoding, FrameError, Lossless};

//! The names of the codecs, and the error of a decoder.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::int8g::Rows;

/// The codec of one frame. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Codec {
    /// The bytes as they are.
    Raw = 0,
    /// bf16 values with 3 bits for each exponent.
    Bf16x3 = 1,
    /// bf16 values with 4 bits for each exponent.
    Bf16x4 = 2,
    /// An LZ4 block.
    Lz4 = 3,
    /// bf16 values with Huffman codes for the exponents.
    ZstdHuf = 4,
    /// bf16 values that are rounded to 8 bits, with one scale for up to 64 of them. It is lossy.
    Int8g = 5,
}

impl Codec {
    /// All codecs, in the order of their numbers.
    pub const ALL: [Self; 6] = [Self::Raw, Self::Bf16x3, Self::Bf16x4, Self::Lz4, Self::ZstdHuf, Self::Int8g];

    /// The name that users see.
    pub const fn name(self) -> &'static str {
        ["raw", "bf16x3", "bf16x4", "lz4", "zstd-huf", "int8g"][self as usize]
    }

    /// Whether decoding returns other bytes than were encoded.
    pub const fn is_lossy(self) -> bool {
        match self {
            Self::Raw | Self::Bf16x3 | Self::Bf16x4 | Self::Lz4 | Self::ZstdHuf => false,
            Self::Int8g => true,
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A choice between the codecs that return every bit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lossless {
    /// Each frame gets `bf16x3`, `bf16x4`, `lz4` or `raw`, whichever is smallest for a sample of it.
    #[default]
    Auto,
    /// See [`Codec::Raw`].
    Raw,
    /// See [`Codec::Bf16x3`].
    Bf16x3,
    /// See [`Codec::Bf16x4`].
    Bf16x4,
    /// See [`Codec::Lz4`].
    Lz4,
    /// See [`Codec::ZstdHuf`].
    ZstdHuf,
}

impl Lossless {
    /// All choices.
    pub const ALL: [Self; 6] = [Self::Auto, Self::Raw, Self::Bf16x3, Self::Bf16x4, Self::Lz4, Self::ZstdHuf];

    /// The name that users see.
    pub const fn name(self) -> &'static str {
        ["auto", "raw", "bf16x3", "bf16x4", "lz4", "zstd-huf"][self as usize]
    }
}

/// How to encode a part. A frame that would not become smaller stays raw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// The decoder returns every bit.
    Exact(Lossless),
    /// The decoder returns rounded values. See [`Codec::Int8g`].
    Near(Rows),
}

impl Encoding {
    /// No compression.
    pub const RAW: Self = Self::Exact(Lossless::Raw);
}

/// Why bytes are not valid frames. It has the name of the wrong field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a compressed frame is damaged: {0}")]
pub struct FrameError(pub &'static str);

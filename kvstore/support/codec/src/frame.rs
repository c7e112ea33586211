//! The frame format, and the choice of a codec for each frame.
//!
//! A part is a sequence of frames. Each has a header, little-endian, and then its payload:
//!
//! | at | size | field                       |
//! |----|------|-----------------------------|
//! |  0 |    1 | [`Codec`]                   |
//! |  1 |    3 | bytes before the encoding   |
//! |  4 |    4 | bytes of the payload        |

use crate::bf16::{self, Window};
use crate::isa::Isa;
use crate::types::{Codec, Encoding, FrameError, Lossless};
use crate::{huffman, int8g};

/// Bytes of a part in one frame. Its input and its output fit into the cache of one core together.
pub const FRAME_BYTES: usize = 256 * 1024;

const HEADER_BYTES: usize = 8;
/// `auto` tries LZ4 on this many bytes from the middle of a frame.
const LZ4_SAMPLE_BYTES: usize = 2048;

/// The size of the buffer that [`encode`] needs for `len` bytes.
pub const fn max_encoded_len(len: usize) -> usize {
    // Frames of `int8g` can be as short as half of `FRAME_BYTES`, so there can be twice as many headers. An encoder also needs space
    // for a payload that is larger than its frame, before it gives up.
    let frame = if len < int8g::MAX_FRAME_BYTES { len } else { int8g::MAX_FRAME_BYTES };
    len + (2 * len.div_ceil(FRAME_BYTES) + 2) * HEADER_BYTES + frame / 4 + 256
}

/// Whether a sample of `raw` becomes smaller. If not, the caller can save the pass over all bytes.
pub fn shrinks(encoding: Encoding, raw: &[u8]) -> bool {
    const SAMPLE_BYTES: usize = 4096;
    match encoding {
        Encoding::RAW => false,
        Encoding::Near(_) => true,
        Encoding::Exact(_) => {
            let (mut out, samples) = ([0; max_encoded_len(SAMPLE_BYTES)], raw.chunks(SAMPLE_BYTES));
            let step = samples.len().div_ceil(3).max(1);
            samples.step_by(step).any(|sample| encode(encoding, sample, &mut out) < sample.len())
        }
    }
}

/// Encodes `raw` to the start of `out`, and returns the length of the result.
///
/// # Panics
/// If `out` is shorter than [`max_encoded_len`].
pub fn encode(encoding: Encoding, raw: &[u8], out: &mut [u8]) -> usize {
    encode_with(Isa::best(), encoding, raw, out)
}

/// The same with these instructions.
pub fn encode_with(isa: Isa, encoding: Encoding, mut raw: &[u8], out: &mut [u8]) -> usize {
    assert!(out.len() >= max_encoded_len(raw.len()), "{} bytes to encode {} bytes", out.len(), raw.len());
    let mut at = 0;
    while !raw.is_empty() {
        let len = match encoding {
            Encoding::Near(rows) => rows.frame_len(raw.len()),
            Encoding::Exact(_) => raw.len().min(FRAME_BYTES),
        };
        let frame;
        (frame, raw) = raw.split_at(len);
        let (header, payload) = out[at..].split_at_mut(HEADER_BYTES);
        // A frame that saves less than 5 % is not worth the time to decode it.
        let compressed = compress(isa, encoding, frame, payload).filter(|(_, bytes)| *bytes <= len - len.div_ceil(20));
        let (codec, bytes) = compressed.unwrap_or_else(|| {
            payload[..len].copy_from_slice(frame);
            (Codec::Raw, len)
        });
        header[..4].copy_from_slice(&((len as u32) << 8 | codec as u32).to_le_bytes());
        header[4..].copy_from_slice(&(bytes as u32).to_le_bytes());
        at += HEADER_BYTES + bytes;
    }
    at
}

fn compress(isa: Isa, encoding: Encoding, raw: &[u8], out: &mut [u8]) -> Option<(Codec, usize)> {
    let lossless = match encoding {
        Encoding::Exact(lossless) => lossless,
        Encoding::Near(rows) => match int8g::encode(rows, raw, out) {
            Some(bytes) => return Some((Codec::Int8g, bytes)),
            None => Lossless::Auto,
        },
    };
    let fixed = |window: Window, out: &mut [u8]| Some((window.codec(), bf16::encode(isa, window, raw, out)?));
    let lz4 = |out: &mut [u8]| Some((Codec::Lz4, lz4_flex::block::compress_into(raw, out).ok()?));
    match lossless {
        Lossless::Raw => None,
        Lossless::Bf16x3 => fixed(Window::best(raw)[0], out),
        Lossless::Bf16x4 => fixed(Window::best(raw)[1], out),
        Lossless::Lz4 => lz4(out),
        Lossless::ZstdHuf => Some((Codec::ZstdHuf, huffman::encode(raw, out)?)),
        Lossless::Auto => {
            let [three, four] = Window::best(raw);
            let window = if three.share() <= four.share() { three } else { four };
            // The values of a model never repeat, so LZ4 is tried only for other bytes, and for zeros.
            let is_bf16 = window.share() < 0.9;
            if (!is_bf16 || window.is_mostly_zero()) && lz4_share(raw, out) < window.share().min(0.9) {
                return lz4(out);
            }
            is_bf16.then(|| fixed(window, out)).flatten()
        }
    }
}

/// The compressed size of a sample of `raw`, divided by its original size.
fn lz4_share(raw: &[u8], scratch: &mut [u8]) -> f32 {
    let len = raw.len().min(LZ4_SAMPLE_BYTES);
    let sample = &raw[(raw.len() - len) / 2..][..len];
    lz4_flex::block::compress_into(sample, scratch).map_or(1.0, |bytes| bytes as f32 / len as f32)
}

/// One frame. Its payload was not checked yet.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// Its codec.
    pub codec: Codec,
    /// Its length after decoding, in bytes.
    pub raw_len: usize,
    /// The encoded bytes.
    pub payload: &'a [u8],
}

impl Frame<'_> {
    /// Decodes the frame to the start of `out`, and returns these bytes.
    ///
    /// # Errors
    /// If `out` is too short, or the payload is not valid. `out` can then have any bytes.
    pub fn decode<'o>(&self, isa: Isa, out: &'o mut [u8]) -> Result<&'o [u8], FrameError> {
        let out = out.get_mut(..self.raw_len).ok_or(FrameError("it is longer than its part"))?;
        match self.codec {
            Codec::Raw if self.payload.len() == out.len() => out.copy_from_slice(self.payload),
            Codec::Raw => return Err(FrameError("its two lengths differ")),
            Codec::Bf16x3 => bf16::decode::<3>(isa, self.payload, out)?,
            Codec::Bf16x4 => bf16::decode::<4>(isa, self.payload, out)?,
            Codec::Lz4 => match lz4_flex::block::decompress_into(self.payload, out) {
                Ok(bytes) if bytes == out.len() => {}
                _ => return Err(FrameError("its LZ4 block is not valid")),
            },
            Codec::ZstdHuf => huffman::decode(self.payload, out)?,
            Codec::Int8g => int8g::decode(self.payload, out)?,
        }
        Ok(out)
    }
}

/// The frames of an encoded part. The iterator ends after an error.
#[derive(Clone, Debug)]
pub struct Frames<'a>(pub &'a [u8]);

impl<'a> Frames<'a> {
    fn split(bytes: &'a [u8]) -> Result<(Frame<'a>, &'a [u8]), FrameError> {
        let (&[codec, a, b, c, d, e, f, g], rest) = bytes.split_first_chunk().ok_or(FrameError("it has no header"))?;
        let codec = *Codec::ALL.get(usize::from(codec)).ok_or(FrameError("its codec is unknown"))?;
        let (raw_len, bytes) = (u32::from_le_bytes([a, b, c, 0]) as usize, u32::from_le_bytes([d, e, f, g]) as usize);
        let (payload, rest) = rest.split_at_checked(bytes).ok_or(FrameError("it is cut off"))?;
        Ok((Frame { codec, raw_len, payload }, rest))
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = Result<Frame<'a>, FrameError>;

    fn next(&mut self) -> Option<Self::Item> {
        let bytes = std::mem::take(&mut self.0);
        (!bytes.is_empty()).then(|| {
            let frame;
            (frame, self.0) = Self::split(bytes)?;
            Ok(frame)
        })
    }
}

/// Decodes all frames of a part, which must fill `out` exactly. `decoded` gets the bytes of each frame while they are in the cache
/// of the processor.
///
/// # Errors
/// If the frames are not valid. `out` can then have any bytes.
pub fn decode(frames: &[u8], out: &mut [u8], mut decoded: impl FnMut(&[u8])) -> Result<(), FrameError> {
    let (isa, mut at) = (Isa::best(), 0);
    for frame in Frames(frames) {
        let bytes = frame?.decode(isa, &mut out[at..])?;
        at += bytes.len();
        decoded(bytes);
    }
    if at == out.len() { Ok(()) } else { Err(FrameError("the frames are shorter than their part")) }
}

//! `int8g`: bf16 values that are rounded to 8 bits. It is lossy.
//!
//! A part is a table with one row for each token, once for each layer. It is cut into *tiles* of at most 64 tokens and 64 channels.
//! The values of a tile share one scale for each channel, or one for each token, whichever gives the smaller error. The K tensor has a
//! few channels with large numbers and gets the first kind. The V tensor mostly gets the second one. So the codec needs no description
//! of which is which. In this picture, the number after a field is its size in bytes:
//!
//! ```text
//! payload = tokens of a tile 1 | values of a row 2 | tile | tile | ...       from left to right, then the next rows
//! tile    = axis 1 | scales, 2 each | codes, 1 each, row by row              axis 0: a scale for each channel, 1: for each token
//! ```

use crate::types::FrameError;

/// Most tokens, and most channels, of a tile.
const TILE: usize = 64;
/// The usual size of a frame, in bytes.
const USUAL_FRAME_BYTES: usize = 256 * 1024;
/// The largest frame, in bytes: one row of tiles.
pub(crate) const MAX_FRAME_BYTES: usize = 2 * TILE * u16::MAX as usize;
const HEADER_BYTES: usize = 3;
/// A value whose bits without the sign are at least these could become infinite when it is rounded.
const TOO_LARGE: u16 = 0x7f00;
/// The smallest scale. Its inverse is finite.
const MIN_SCALE: u16 = 0x0100;
/// 1.5 x 2^23. If this is added to a small number, the low bits of the sum are those of the nearest integer.
const ROUNDER: f32 = 12_582_912.0;

/// The shape of the values of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rows {
    /// Rows of a tile.
    tokens: usize,
    /// Values of a row.
    values: usize,
}

impl Rows {
    /// The shape of parts that have `values` contiguous values of one token, then as many of the next one, for `tokens` tokens.
    /// After that, the next head or layer begins. `None`: one of them is 0.
    pub fn new(tokens: u32, values: u16) -> Option<Self> {
        // A tile never has tokens of two layers.
        let tokens = (1..=TILE).rev().find(|n| tokens > 0 && (tokens as usize).is_multiple_of(*n))?;
        (values > 0).then_some(Self { tokens, values: usize::from(values) })
    }

    /// Bytes of one row of tiles.
    fn band_bytes(self) -> usize {
        2 * self.tokens * self.values
    }

    /// The length of the next frame of `left` bytes: whole rows of tiles, or the rest.
    pub(crate) fn frame_len(self, left: usize) -> usize {
        let band = self.band_bytes();
        if left < band { left } else { (left.min(USUAL_FRAME_BYTES) / band).max(1) * band }
    }

    /// The ranges of bytes that each tile has of a row.
    fn columns(self) -> impl Iterator<Item = std::ops::Range<usize>> {
        (0..self.values).step_by(TILE).map(move |first| 2 * first..2 * self.values.min(first + TILE))
    }
}

fn to_f32(bits: u16) -> f32 {
    f32::from_bits(u32::from(bits) << 16)
}

/// Rounds to the nearest bf16 value.
pub(crate) fn to_bf16(value: f32) -> u16 {
    let bits = value.to_bits();
    (bits.wrapping_add(0x7fff + (bits >> 16 & 1)) >> 16) as u16
}

/// The smallest scale with which a value of this size has a code from -127 to 127.
fn scale_for(largest: u16) -> u16 {
    ((((to_f32(largest) / 127.0).to_bits() + 0xffff) >> 16) as u16).max(MIN_SCALE)
}

/// Encodes a frame, and returns the length of the payload. `None`: it does not consist of whole tiles, it has a value that is not
/// finite or almost infinite, or it does not fit into `out`.
pub(crate) fn encode(rows: Rows, raw: &[u8], out: &mut [u8]) -> Option<usize> {
    if !raw.len().is_multiple_of(rows.band_bytes()) {
        return None;
    }
    let [low, high] = (rows.values as u16).to_le_bytes();
    *out.first_chunk_mut()? = [rows.tokens as u8, low, high];
    let mut at = HEADER_BYTES;
    for band in raw.chunks_exact(rows.band_bytes()) {
        for columns in rows.columns() {
            let tile = band.chunks_exact(2 * rows.values).map(|row| row[columns.clone()].as_chunks().0);
            at += encode_tile(tile, columns.len() / 2, &mut out[at..])?;
        }
    }
    Some(at)
}

fn encode_tile<'a>(
    tile: impl ExactSizeIterator<Item = &'a [[u8; 2]]> + Clone,
    channels: usize,
    out: &mut [u8],
) -> Option<usize> {
    let tokens = tile.len();
    // Without the sign, the order of the bits is that of the values.
    let (mut of_channel, mut of_token) = ([0i16; TILE], [0i16; TILE]);
    for (row, of_token) in tile.clone().zip(&mut of_token) {
        for (value, of_channel) in row.iter().zip(&mut of_channel) {
            let size = i16::from_le_bytes(*value) & 0x7fff;
            (*of_channel, *of_token) = (size.max(*of_channel), size.max(*of_token));
        }
    }
    if of_token.iter().any(|size| size.cast_unsigned() >= TOO_LARGE) {
        return None;
    }
    // The squared error of a value grows with the square of its scale.
    let error = |sizes: &[i16]| sizes.iter().map(|size| f64::from(to_f32(size.cast_unsigned())).powi(2)).sum::<f64>();
    let by_token = error(&of_token) * channels as f64 <= error(&of_channel) * tokens as f64;
    let sizes = if by_token { &of_token[..tokens] } else { &of_channel[..channels] };
    let len = 1 + 2 * sizes.len() + tokens * channels;
    let (axis, rest) = out.get_mut(..len)?.split_first_mut()?;
    let (scales, codes) = rest.split_at_mut(2 * sizes.len());
    *axis = u8::from(by_token);
    let mut inverses = [0.0; TILE];
    for ((size, stored), inverse) in sizes.iter().zip(scales.as_chunks_mut().0).zip(&mut inverses) {
        let scale = scale_for(size.cast_unsigned());
        (*stored, *inverse) = (scale.to_le_bytes(), 1.0 / to_f32(scale));
    }
    for (token, (row, codes)) in tile.zip(codes.chunks_exact_mut(channels)).enumerate() {
        let inverses = if by_token { &[inverses[token]; TILE] } else { &inverses };
        for ((value, code), inverse) in row.iter().zip(codes).zip(inverses) {
            *code = (to_f32(u16::from_le_bytes(*value)) * inverse + ROUNDER).to_bits() as u8;
        }
    }
    Some(len)
}

/// Decodes a payload, which must fill `out`.
pub(crate) fn decode(payload: &[u8], out: &mut [u8]) -> Result<(), FrameError> {
    const SHORT: FrameError = FrameError("it has too few values");
    let (&[tokens, low, high], mut rest) = payload.split_first_chunk().ok_or(SHORT)?;
    let rows = Rows { tokens: usize::from(tokens), values: usize::from(u16::from_le_bytes([low, high])) };
    if rows.tokens > TILE || rows.band_bytes() == 0 || !out.len().is_multiple_of(rows.band_bytes()) {
        return Err(FrameError("its tiles do not fit its length"));
    }
    for band in out.chunks_exact_mut(rows.band_bytes()) {
        for columns in rows.columns() {
            let channels = columns.len() / 2;
            let by_token = *rest.split_off_first().ok_or(SHORT)? != 0;
            let stored = rest.split_off(..2 * if by_token { rows.tokens } else { channels }).ok_or(SHORT)?;
            let codes = rest.split_off(..rows.tokens * channels).ok_or(SHORT)?;
            let mut scales = [0.0; TILE];
            for (scale, stored) in scales.iter_mut().zip(stored.as_chunks().0) {
                *scale = to_f32(u16::from_le_bytes(*stored));
            }
            for (token, (row, codes)) in
                band.chunks_exact_mut(2 * rows.values).zip(codes.chunks_exact(channels)).enumerate()
            {
                let scales = if by_token { &[scales[token]; TILE] } else { &scales };
                for ((value, code), scale) in row[columns.clone()].as_chunks_mut().0.iter_mut().zip(codes).zip(scales) {
                    *value = to_bf16(f32::from(code.cast_signed()) * scale).to_le_bytes();
                }
            }
        }
    }
    if rest.is_empty() { Ok(()) } else { Err(FrameError("it has too many values")) }
}

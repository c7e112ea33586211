//! `zstd-huf`: the exponents of bf16 values with Huffman codes. It saves 4 % more than `bf16x3`, at a quarter of its speed.
//!
//! ```text
//! payload = mantissa << 1 | sign, 1 byte for each value | the last byte of a frame of odd length | zstd frame of the exponents
//! ```
//! zstd does not search for repetitions here. The few that it would find spoil the statistics of the rest.

use std::cell::RefCell;

use zstd::zstd_safe::{CCtx, CParameter, DCtx, ParamSwitch};

use crate::types::FrameError;

/// The state of zstd and the exponents of one frame, so that no frame allocates memory.
struct Contexts {
    compressor: CCtx<'static>,
    decompressor: DCtx<'static>,
    exponents: Vec<u8>,
}

thread_local! {
    static CONTEXTS: RefCell<Contexts> = RefCell::new({
        let mut compressor = CCtx::create();
        for parameter in [CParameter::CompressionLevel(-1000), CParameter::LiteralCompressionMode(ParamSwitch::Enable)] {
            compressor.set_parameter(parameter).expect("zstd has these parameters");
        }
        Contexts { compressor, decompressor: DCtx::create(), exponents: Vec::new() }
    });
}

/// Encodes a frame, and returns the length of the payload. `None`: it does not fit into `out`.
pub(crate) fn encode(raw: &[u8], out: &mut [u8]) -> Option<usize> {
    let (values, odd) = raw.as_chunks::<2>();
    let (plain, coded) = out.split_at_mut_checked(values.len() + odd.len())?;
    plain[values.len()..].copy_from_slice(odd);
    CONTEXTS.with_borrow_mut(|Contexts { compressor, exponents, .. }| {
        exponents.resize(values.len(), 0);
        for ((value, low), exponent) in values.iter().zip(&mut *plain).zip(&mut *exponents) {
            let value = u16::from_le_bytes(*value);
            (*low, *exponent) = (value.rotate_left(1) as u8, (value >> 7) as u8);
        }
        Some(plain.len() + compressor.compress2(coded, exponents).ok()?)
    })
}

/// Decodes a payload, which must fill `out`.
pub(crate) fn decode(payload: &[u8], out: &mut [u8]) -> Result<(), FrameError> {
    let (values, odd) = out.as_chunks_mut::<2>();
    let (plain, coded) =
        payload.split_at_checked(values.len() + odd.len()).ok_or(FrameError("it has too few values"))?;
    odd.copy_from_slice(&plain[values.len()..]);
    CONTEXTS.with_borrow_mut(|Contexts { decompressor, exponents, .. }| {
        exponents.resize(values.len(), 0);
        if decompressor.decompress(exponents.as_mut_slice(), coded) != Ok(values.len()) {
            return Err(FrameError("its zstd frame is not valid"));
        }
        for ((value, low), exponent) in values.iter_mut().zip(plain).zip(&*exponents) {
            *value = (u16::from(*low) | u16::from(*exponent) << 8).rotate_right(1).to_le_bytes();
        }
        Ok(())
    })
}

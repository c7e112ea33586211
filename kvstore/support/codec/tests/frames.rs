//! The promises of the codecs. `KVKEEP_FUZZ_SECONDS=600 cargo test --release -p kvkeep-codec -- damaged` runs the fuzz test for longer.

#![expect(clippy::unwrap_used, reason = "a test fails where it unwraps")]

use std::time::{Duration, Instant};

use kvkeep_codec::synthetic::{ROW_VALUES, TensorRole, kv_cache, tensor};
use kvkeep_codec::{Codec, Encoding, FRAME_BYTES, Frames, Isa, Lossless, Rows, decode, encode_with, max_encoded_len};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

fn encoded(isa: Isa, encoding: Encoding, raw: &[u8]) -> Vec<u8> {
    let mut out = vec![0xa5; max_encoded_len(raw.len())];
    let len = encode_with(isa, encoding, raw, &mut out);
    out.truncate(len);
    out
}

/// Decodes with all instruction sets, which must agree. `None`: the frames are not valid.
fn decoded(frames: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut best = vec![0; len];
    let is_valid = decode(frames, &mut best, |_| {}).is_ok();
    for isa in Isa::available() {
        let (mut out, mut at) = (vec![0xff; len], 0);
        let all =
            Frames(frames).try_for_each(|frame| frame?.decode(isa, &mut out[at..]).map(|bytes| at += bytes.len()));
        assert_eq!(all.is_ok() && at == len, is_valid, "{}", isa.name());
        assert!(!is_valid || out == best, "{} has decoded other bytes", isa.name());
    }
    is_valid.then_some(best)
}

fn codecs(frames: &[u8]) -> Vec<Codec> {
    Frames(frames).map(|frame| frame.unwrap().codec).collect()
}

fn near(tokens: u32, values: usize) -> Encoding {
    Encoding::Near(Rows::new(tokens, values as u16).unwrap())
}

fn numbers(bytes: &[u8]) -> Vec<f32> {
    bytes.as_chunks().0.iter().map(|value| f32::from_bits(u32::from(u16::from_le_bytes(*value)) << 16)).collect()
}

/// KV cache in which some bytes are replaced, from none to all.
fn any_part() -> impl Strategy<Value = Vec<u8>> {
    let len = prop_oneof![0usize..300, 0usize..20_000, FRAME_BYTES - 200..FRAME_BYTES + 200];
    (len, 0u64..1000, 0u32..10, any::<u64>(), any::<bool>()).prop_map(|(len, seed, rarity, mut noise, zeros)| {
        let mut bytes = kv_cache(len, seed);
        for byte in &mut bytes {
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            if (noise >> 32).trailing_zeros() >= rarity {
                *byte = if zeros { 0 } else { (noise >> 56) as u8 };
            }
        }
        bytes
    })
}

fn any_encoding() -> impl Strategy<Value = Encoding> {
    let exact = prop::sample::select(&Lossless::ALL[..]).prop_map(Encoding::Exact);
    prop_oneof![3 => exact, 1 => (1u32..130, 1usize..200).prop_map(|(tokens, values)| near(tokens, values))]
}

proptest! {
    #[test]
    fn lossless_codecs_return_every_bit_and_all_instruction_sets_write_the_same_bytes(raw in any_part()) {
        for encoding in Lossless::ALL.map(Encoding::Exact) {
            let frames = encoded(Isa::best(), encoding, &raw);
            prop_assert!(frames.len() <= raw.len() + 16, "{encoding:?} has made the part larger");
            for isa in Isa::available() {
                prop_assert!(encoded(isa, encoding, &raw) == frames, "{encoding:?} with {}", isa.name());
            }
            prop_assert!(decoded(&frames, raw.len()).unwrap() == raw, "{encoding:?}");
        }
    }

    #[test]
    fn int8g_changes_no_value_by_more_than_a_hundredth_of_the_largest_one(
        raw in any_part(), tokens in 1u32..130, values in 1usize..200,
    ) {
        let back = decoded(&encoded(Isa::best(), near(tokens, values), &raw), raw.len()).unwrap();
        let largest = numbers(&raw).into_iter().filter(|v| v.is_finite()).fold(1e-30, |all, v| v.abs().max(all));
        for (was, is) in numbers(&raw).into_iter().zip(numbers(&back)) {
            prop_assert!(was.to_bits() == is.to_bits() || (was - is).abs() <= largest / 100.0, "{was} became {is}");
        }
    }
}

#[cfg(target_arch = "aarch64")]
#[test]
fn arm_uses_neon_and_the_other_tests_compare_it_with_the_portable_code() {
    assert_eq!(Vec::from_iter(Isa::available().map(Isa::name)), ["neon", "scalar"]);
}

/// This includes NaN, the infinities, -0 and subnormal numbers.
#[test]
fn every_bf16_value_survives_as_an_escape_and_in_the_window() {
    for exponent in [0, 1, 127, 249, 255] {
        let usual = (exponent << 7 | 0x55u16).to_le_bytes();
        let raw: Vec<u8> =
            (0..=u16::MAX).flat_map(|value| [usual, usual, usual, usual, value.to_le_bytes()]).flatten().collect();
        for (choice, codec) in [(Lossless::Bf16x3, Codec::Bf16x3), (Lossless::Bf16x4, Codec::Bf16x4)] {
            let frames = encoded(Isa::best(), Encoding::Exact(choice), &raw);
            assert_eq!(codecs(&frames), [codec; 3]);
            assert!(decoded(&frames, raw.len()).unwrap() == raw);
        }
    }
}

#[test]
fn auto_chooses_the_codec_that_fits_the_bytes() {
    let auto = |raw: &[u8]| codecs(&encoded(Isa::best(), Encoding::Exact(Lossless::Auto), raw));
    let kv = kv_cache(FRAME_BYTES, 1);
    assert_eq!(auto(&kv), [Codec::Bf16x3]);
    let mantissas: Vec<u8> = kv.iter().step_by(2).copied().collect();
    assert_eq!(auto(&mantissas), [Codec::Raw]);
    assert_eq!(auto(&vec![0; 5000]), [Codec::Lz4]);
    assert_eq!(auto("the same words again, ".repeat(300).as_bytes()), [Codec::Lz4]);
    let wide = mantissas
        .iter()
        .enumerate()
        .flat_map(|(n, low)| ((110 + n as u16 % 13) << 7 | u16::from(*low >> 1)).to_le_bytes());
    assert_eq!(auto(&wide.collect::<Vec<u8>>()), [Codec::Bf16x4]);
}

#[test]
fn the_codecs_reach_their_ratios() {
    let raw = kv_cache(8 * FRAME_BYTES, 2);
    let exact = [(Lossless::Bf16x3, 1.39), (Lossless::Bf16x4, 1.32), (Lossless::ZstdHuf, 1.46)];
    for (encoding, least) in
        exact.map(|(c, r)| (Encoding::Exact(c), r)).into_iter().chain([(near(64, ROW_VALUES), 1.93)])
    {
        let ratio = raw.len() as f64 / encoded(Isa::best(), encoding, &raw).len() as f64;
        assert!(ratio >= least, "{encoding:?}: {ratio}");
    }
}

#[test]
fn int8g_keeps_a_frame_with_nan_or_infinity_exact() {
    for special in [0x7f80u16, 0xff80, 0x7fc1, 0x7f7f] {
        let mut raw = tensor(TensorRole::Keys, 64, 1);
        raw[1000..1002].copy_from_slice(&special.to_le_bytes());
        assert!(decoded(&encoded(Isa::best(), near(64, ROW_VALUES), &raw), raw.len()).unwrap() == raw);
    }
}

/// The files have the bytes of the first release. They must be decoded for ever.
#[test]
fn stored_frames_are_decoded_and_our_codecs_still_write_them() {
    let file = |name: &str, bytes: &[u8]| {
        let path = format!("{}/tests/golden/{name}.bin", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("KVKEEP_WRITE_FIXTURES").is_some() {
            std::fs::write(&path, bytes).unwrap();
        }
        std::fs::read(path).unwrap()
    };
    let raw = file("input", &[kv_cache(1792, 3), vec![0; 256]].concat());
    for choice in [Lossless::Raw, Lossless::Bf16x3, Lossless::Bf16x4, Lossless::Lz4, Lossless::ZstdHuf] {
        let frames = encoded(Isa::best(), Encoding::Exact(choice), &raw);
        let stored = file(choice.name(), &frames);
        assert_eq!(codecs(&stored)[0].name(), choice.name());
        assert!(decoded(&stored, raw.len()).unwrap() == raw, "{choice:?}");
        // A new version of a library may write other bytes.
        assert!(matches!(choice, Lossless::Lz4 | Lossless::ZstdHuf) || frames == stored, "{choice:?}");
    }
    let frames = encoded(Isa::best(), near(16, 64), &raw);
    assert!(file("int8g", &frames) == frames);
    let back = decoded(&frames, raw.len()).unwrap();
    assert!(file("int8g-output", &back) == back);
}

/// Bytes to change, and bytes to add to the frames and to the output.
type Damage = (Vec<(usize, u8)>, isize, isize);

/// The fuzz test. It changes, cuts and extends valid frames, mostly near their headers. `decoded` checks the result.
#[test]
fn damaged_frames_never_panic_and_all_instruction_sets_agree_about_them() {
    let seconds = std::env::var("KVKEEP_FUZZ_SECONDS").map_or(0, |seconds| seconds.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(seconds);
    let at = prop_oneof![0usize..16, any::<usize>()];
    let damage = (prop::collection::vec((at, any::<u8>()), 0..4), -3isize..3, -1isize..=1);
    let cases = (0usize..9000, 0u64..1000, any_encoding(), prop::collection::vec(damage, 200));
    loop {
        let check = |(len, seed, encoding, damages): (usize, u64, Encoding, Vec<Damage>)| {
            let valid = encoded(Isa::best(), encoding, &kv_cache(len, seed));
            for (changes, longer, more_output) in damages {
                let mut frames = valid.clone();
                frames.resize(valid.len().saturating_add_signed(longer * (longer % 2)).max(1), 0);
                for (at, byte) in changes {
                    let at = at % frames.len();
                    frames[at] = byte;
                }
                decoded(&frames, len.saturating_add_signed(more_output));
            }
            Ok(())
        };
        TestRunner::default().run(&cases, check).unwrap();
        if Instant::now() >= end {
            return;
        }
    }
}

//! Packs records into the token ids of a session.
//!
//! An append of up to [`FRAME_WORDS`] ids is atomic, so a record is cut into frames of that size. Frames of different writers can alternate,
//! and a record counts from its last frame on: one whose writer has died is never seen.
//!
//! | word | field |
//! |---|---|
//! | 0 | `KVC1` (the digit is the version) |
//! | 1, 2 | a random number that all frames of the record share |
//! | 3 | length of this frame's bytes; bit 31 is set in the last frame |
//! | 4.. | the bytes, little-endian, padded with zeros |

use std::collections::HashMap;

const MAGIC: u32 = u32::from_le_bytes(*b"KVC1");
const HEAD_WORDS: usize = 4;
/// What the SDK sends in one call.
const FRAME_WORDS: usize = 64 << 10;
const FRAME_BYTES: usize = 4 * (FRAME_WORDS - HEAD_WORDS);
const LAST: u32 = 1 << 31;

/// Cuts a record, which must not be empty, into frames.
pub fn encode(record: &[u8]) -> impl Iterator<Item = Vec<u32>> {
    let number = rand::random::<[u32; 2]>();
    let count = record.len().div_ceil(FRAME_BYTES);
    record.chunks(FRAME_BYTES).enumerate().map(move |(index, bytes)| {
        let last = if index + 1 == count { LAST } else { 0 };
        let words = bytes.chunks(4).map(|bytes| {
            let mut word = [0; 4];
            word[..bytes.len()].copy_from_slice(bytes);
            u32::from_le_bytes(word)
        });
        [MAGIC, number[0], number[1], bytes.len() as u32 | last].into_iter().chain(words).collect()
    })
}

/// Returns the complete records in the order of their last frames. `None`: the words are not frames of this version.
pub fn decode(mut words: &[u32]) -> Option<Vec<Vec<u8>>> {
    let mut records = Vec::new();
    let mut begun = HashMap::<_, Vec<u8>>::new();
    while !words.is_empty() {
        let (&[MAGIC, low, high, size], rest) = words.split_first_chunk()? else { return None };
        let len = (size & !LAST) as usize;
        let (payload, rest) = rest.split_at_checked(len.div_ceil(4))?;
        begun.entry((low, high)).or_default().extend(payload.iter().flat_map(|word| word.to_le_bytes()).take(len));
        if size & LAST != 0 {
            records.extend(begun.remove(&(low, high)));
        }
        words = rest;
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(len: usize) -> Vec<u8> {
        (0..len).map(|n| (n % 251) as u8).collect()
    }

    #[test]
    fn records_of_every_size_round_trip_in_atomic_frames() {
        for len in [1, 3, 4, 5, FRAME_BYTES - 1, FRAME_BYTES, FRAME_BYTES + 1, 2 * FRAME_BYTES] {
            let frames: Vec<_> = encode(&record(len)).collect();
            assert!(frames.iter().all(|frame| frame.len() <= FRAME_WORDS));
            assert_eq!(decode(&frames.concat()), Some(vec![record(len)]), "{len}");
        }
    }

    #[test]
    fn writers_may_alternate_and_die() {
        let long = record(FRAME_BYTES + 9);
        let short = record(7);
        let [a, dead, b] = [&long, &long, &short].map(|record| encode(record).collect::<Vec<_>>());
        let words = [&a[0][..], &dead[0], &b[0], &a[1]].concat();
        assert_eq!(decode(&words), Some(vec![short, long]));
    }

    #[test]
    fn stored_frames_of_version_1_are_read_and_other_words_are_refused() {
        let frame = [0x3143_564b, 7, 8, 0x8000_0005, 0x6c6c_6568, 0x6f];
        assert_eq!(decode(&frame), Some(vec![b"hello".to_vec()]));
        assert_eq!(decode(&frame[..5]), None);
        assert_eq!(decode(&[0x3243_564b, 7, 8, 0x8000_0000]), None);
    }
}

//! Collects the largest magnitudes among the bytes of a part, its [`BytePeaks`].
//!
//! In most formats, NaN and infinity have all exponent bits set, so low peaks spare [`crate::values`] a search for
//! them.

use kvkeep_core::checksum::BytePeaks;

/// The bits of a byte without the sign.
pub(crate) const MAGNITUDE: u8 = 0x7f;
const LANES: usize = 128;

/// Adds `len` bytes from `address` on, which a loop has reduced to the largest magnitude in each of its `lanes`.
pub(crate) fn add_lanes(peaks: &mut BytePeaks, address: usize, lanes: &[u8], len: usize) {
    for (n, lane) in lanes.iter().enumerate() {
        let largest = &mut peaks.largest[(address + n) % 8];
        *largest = (*largest).max(*lane);
    }
    peaks.bytes += len;
}

/// Adds bytes that are in the cache, and that are stored at `address`.
pub(crate) fn add_cached(peaks: &mut Option<BytePeaks>, address: usize, bytes: &[u8]) {
    let Some(peaks) = peaks else { return };
    let mut lanes = [0_u8; LANES];
    let (steps, rest) = bytes.as_chunks::<LANES>();
    for step in steps {
        raise(&mut lanes, step);
    }
    raise(&mut lanes, rest);
    add_lanes(peaks, address, &lanes, bytes.len());
}

#[inline]
fn raise(lanes: &mut [u8; LANES], bytes: &[u8]) {
    for (lane, byte) in lanes.iter_mut().zip(bytes) {
        *lane = (*lane).max(byte & MAGNITUDE);
    }
}

/// The peaks of some memory, by their definition.
#[cfg(test)]
pub(crate) fn expected(bytes: &[u8]) -> Option<BytePeaks> {
    let mut largest = [0; 8];
    for byte in bytes {
        let lane = std::ptr::from_ref(byte).addr() % 8;
        largest[lane] = (byte & MAGNITUDE).max(largest[lane]);
    }
    Some(BytePeaks { largest, bytes: bytes.len() })
}

/// Parts of five chunks and a few bytes, each with one peak where a loop begins, ends or changes its range.
#[cfg(test)]
pub(crate) fn parts_with_one_peak() -> impl Iterator<Item = Vec<u8>> {
    use kvkeep_core::SUM_CHUNK_BYTES;
    let within = [0, 17, 63, 66, 100, 4099, SUM_CHUNK_BYTES - 130, SUM_CHUNK_BYTES - 70, SUM_CHUNK_BYTES - 1];
    let places = (0..5).flat_map(move |chunk| within.map(|at| chunk * SUM_CHUNK_BYTES + at));
    places.chain([5 * SUM_CHUNK_BYTES + 2]).map(|at| {
        let mut part = vec![0x81; 5 * SUM_CHUNK_BYTES + 3];
        part[at] = 0x7d;
        part
    })
}

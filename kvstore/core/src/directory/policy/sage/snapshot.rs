//! The learned state as bytes, to be loaded after a restart.
//!
//! ```text
//! "KVSAGE" 6 | version u16 | clients u32 | used f32 x classes x buckets | lost f32 x classes x buckets
//!            | accesses f32, requests f32 | per class without a hint (since version 3): accesses f32, positions f32
//!            | per client: id u64, estimates f32, close f32 x noises, ends f32, false ends f32 | crc32 of all before u32
//! ```
//! All numbers are little-endian. There are no times: after a restart, all observations count as new. Bytes in any other
//! format are ignored. The policy then learns from the start, which takes minutes.

use super::ages::BUCKETS;
use super::classes::{CLASSES, HISTORY};
use super::clients::{HintRecord, MAX_CLIENTS};
use super::hazards::{Depths, PerBucket, RequestCounts};

const MAGIC: &[u8; 6] = b"KVSAGE";
/// Increase this with every change of classes or buckets, because it changes the meaning of the numbers. 2: `accesses`,
/// `requests`. 3: depths.
const VERSION: u16 = 3;
/// The oldest version that is read.
const WITHOUT_DEPTHS: u16 = 2;

/// The contents of a snapshot.
pub(super) struct Learned {
    pub used: Box<[PerBucket; CLASSES]>,
    pub lost: Box<[PerBucket; CLASSES]>,
    pub requests: RequestCounts,
    pub depths: Depths,
    pub clients: Vec<(u64, HintRecord)>,
}

impl Learned {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&(self.clients.len() as u32).to_le_bytes());
        let mut number = |n: f64| out.extend_from_slice(&(n as f32).to_le_bytes());
        self.used.iter().chain(self.lost.iter()).flatten().for_each(|n| number(*n));
        [self.requests.accesses, self.requests.requests]
            .into_iter()
            .chain(self.depths.into_iter().flatten())
            .for_each(number);
        for (id, client) in &self.clients {
            out.extend_from_slice(&id.to_le_bytes());
            let numbers = [client.estimates].into_iter().chain(client.close).chain([client.ends, client.false_ends]);
            numbers.for_each(|n| out.extend_from_slice(&(n as f32).to_le_bytes()));
        }
        let sum = crc32fast::hash(&out);
        out.extend_from_slice(&sum.to_le_bytes());
        out
    }

    /// `None`: the bytes are damaged, or their version cannot be read.
    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (bytes, sum) = bytes.split_last_chunk::<4>()?;
        if crc32fast::hash(bytes) != u32::from_le_bytes(*sum) {
            return None;
        }
        let mut rest = Rest(bytes);
        let (magic, version) = (rest.take::<6>()?, u16::from_le_bytes(*rest.take()?));
        if magic != MAGIC || !(WITHOUT_DEPTHS..=VERSION).contains(&version) {
            return None;
        }
        let clients = u32::from_le_bytes(*rest.take()?) as usize;
        if clients > MAX_CLIENTS + 1 {
            return None;
        }
        let (used, lost) = (rest.table()?, rest.table()?);
        let requests = RequestCounts { accesses: rest.number()?, requests: rest.number()? };
        let mut depths = [[0.0; 2]; HISTORY];
        if version > WITHOUT_DEPTHS {
            for n in depths.as_flattened_mut() {
                *n = rest.number()?;
            }
        }
        let clients = (0..clients).map(|_| rest.client()).collect::<Option<Vec<_>>>()?;
        rest.0.is_empty().then_some(Self { used, lost, requests, depths, clients })
    }
}

/// The bytes that were not read yet.
struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
    fn take<const N: usize>(&mut self) -> Option<&'a [u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(first)
    }

    /// A count. An impossible value makes the whole snapshot invalid.
    fn number(&mut self) -> Option<f64> {
        let n = f32::from_le_bytes(*self.take()?);
        (n.is_finite() && n >= 0.0).then_some(f64::from(n))
    }

    fn table(&mut self) -> Option<Box<[PerBucket; CLASSES]>> {
        let mut table = Box::new([[0.0; BUCKETS]; CLASSES]);
        for n in table.iter_mut().flatten() {
            *n = self.number()?;
        }
        Some(table)
    }

    fn client(&mut self) -> Option<(u64, HintRecord)> {
        let id = u64::from_le_bytes(*self.take()?);
        let mut client = HintRecord::default();
        client.estimates = self.number()?;
        for close in &mut client.close {
            *close = self.number()?;
        }
        (client.ends, client.false_ends) = (self.number()?, self.number()?);
        Some((id, client))
    }
}

#[cfg(test)]
mod tests {
    use std::array;

    use proptest::prelude::*;

    use super::*;

    fn learned() -> Learned {
        let table = |factor: f64| {
            let mut table = Box::new([[0.0; BUCKETS]; CLASSES]);
            table.iter_mut().flatten().enumerate().for_each(|(i, n)| *n = (i % 1000) as f64 * factor);
            table
        };
        let mut client = HintRecord::default();
        (client.estimates, client.ends, client.false_ends) = (5.0, 4.0, 3.0);
        client.close = array::from_fn(|i| i as f64);
        Learned {
            used: table(0.5),
            lost: table(2.0),
            requests: RequestCounts { accesses: 300.0, requests: 2.0 },
            depths: array::from_fn(|class| [class as f64, 7.5]),
            clients: vec![(7, client), (u64::MAX, HintRecord::default())],
        }
    }

    #[test]
    fn what_was_written_is_read() {
        let written = learned();
        let read = Learned::from_bytes(&written.to_bytes()).expect("just written");
        assert_eq!((&read.used, &read.lost, read.requests), (&written.used, &written.lost, written.requests));
        assert_eq!(read.depths, written.depths);
        let client = read.clients[0].1;
        assert_eq!((client.estimates, client.close, client.ends, client.false_ends), (5.0, [0.0, 1.0, 2.0], 4.0, 3.0));
        assert_eq!((read.clients[0].0, read.clients[1].0), (7, u64::MAX));
    }

    #[test]
    fn version_2_keeps_all_its_observations() {
        let counts = (0..2 * 248 * 80 + 2).map(|n| n as f32);
        let mut bytes = b"KVSAGE\x02\0\x01\0\0\0".to_vec();
        bytes.extend(counts.flat_map(f32::to_le_bytes).chain(7u64.to_le_bytes()));
        bytes.extend([5f32; 6].into_iter().flat_map(f32::to_le_bytes));
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let read = Learned::from_bytes(&bytes).expect("releases have written this version");
        assert_eq!((read.used[1][2], read.lost[0][0], read.requests.requests), (82.0, 19_840.0, 39_681.0));
        assert_eq!((read.clients[0].0, read.clients[0].1.false_ends, read.depths), (7, 5.0, [[0.0; 2]; HISTORY]));
    }

    /// The checksum is right, but the version is another one or a count is impossible.
    #[test]
    fn other_versions_and_impossible_counts_are_nothing() {
        let resum = |mut bytes: Vec<u8>| {
            let end = bytes.len() - 4;
            let sum = crc32fast::hash(&bytes[..end]);
            bytes[end..].copy_from_slice(&sum.to_le_bytes());
            bytes
        };
        let good = learned().to_bytes();
        assert!(Learned::from_bytes(&resum(good.clone())).is_some());
        let with = |at: usize, new: &[u8]| {
            let mut bytes = good.clone();
            bytes[at..at + new.len()].copy_from_slice(new);
            resum(bytes)
        };
        for bad in [
            with(6, &(VERSION + 1).to_le_bytes()),
            with(6, &(WITHOUT_DEPTHS - 1).to_le_bytes()),
            with(8, &u32::MAX.to_le_bytes()),
            with(8, &1u32.to_le_bytes()),
            with(12, &f32::NAN.to_le_bytes()),
            with(12, &(-1f32).to_le_bytes()),
        ] {
            assert!(Learned::from_bytes(&bad).is_none());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn arbitrary_bytes_are_nothing(bytes: Vec<u8>) {
            prop_assert!(Learned::from_bytes(&bytes).is_none());
        }

        #[test]
        fn damaged_bytes_are_nothing(at: prop::sample::Index, bit in 0u8..8, cut: prop::sample::Index) {
            let good = learned().to_bytes();
            let mut bad = good.clone();
            let at = at.index(bad.len());
            bad[at] ^= 1 << bit;
            prop_assert!(Learned::from_bytes(&bad).is_none());
            prop_assert!(Learned::from_bytes(&good[..cut.index(good.len())]).is_none());
        }
    }
}

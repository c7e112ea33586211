//! A trace in memory, as the simulations need it: ids are numbers from 0 on, and each block has a digest.

use std::collections::HashMap;

use kvkeep_core::{Digest, DigestKey, Handle, KeyDomain, NamespaceId, WeightsVersion};

use crate::blocks::PrefixId;
use crate::trace::{Request, SessionId};

/// The namespace of all simulated blocks.
pub(crate) const HANDLE: Handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };

/// A trace in memory.
pub struct Prepared {
    /// Requests in the order of time.
    pub requests: Vec<Request>,
    /// Number of different blocks.
    pub unique: usize,
    /// Tokens per block.
    pub tokens_per_part: u32,
    /// Input tokens of all requests.
    pub input_tokens: u64,
    /// Number of first requests that only fill the caches.
    pub warm_up: usize,
    digests: Vec<Digest>,
}

impl Prepared {
    /// Prepares requests with any ids.
    pub fn new(tokens_per_part: u32, mut requests: Vec<Request>) -> Self {
        // The reader's ids are small and mostly ascending. A table keeps them in the processor's cache, unlike a large hash map.
        let mut small = vec![None; requests.iter().map(|request| request.blocks.len()).sum()];
        let (mut large, mut sessions, mut unique) = (HashMap::new(), HashMap::new(), 0_u32);
        for request in &mut requests {
            let next = SessionId(sessions.len() as u64);
            request.session = *sessions.entry(request.session).or_insert(next);
            for block in &mut request.blocks {
                let slot = small.get_mut(block.0 as usize).unwrap_or_else(|| large.entry(*block).or_default());
                let number = *slot.get_or_insert(unique);
                unique = unique.max(number + 1);
                *block = PrefixId(number.into());
            }
        }
        drop((small, large));
        let key = DigestKey::from_bytes([7; 16]);
        let digest = |n: u64| key.digest(KeyDomain(0), HANDLE, &n.to_le_bytes());
        Self {
            unique: unique as usize,
            digests: (0..u64::from(unique)).map(digest).collect(),
            input_tokens: requests.iter().map(|request| u64::from(request.info.input_tokens)).sum(),
            warm_up: 0,
            requests,
            tokens_per_part,
        }
    }

    /// Returns the number of blocks that are `percent` % of the different ones, and at least 1.
    pub fn blocks(&self, percent: f64) -> usize {
        ((self.unique as f64 * percent / 100.0).round() as usize).max(1)
    }

    /// Returns the digest of a block.
    pub(crate) fn digest(&self, block: PrefixId) -> &Digest {
        &self.digests[block.0 as usize]
    }

    /// Returns the time from the first request to the last one, in milliseconds.
    pub fn span_ms(&self) -> u64 {
        self.requests.last().map_or(0, |request| request.at_ms)
    }

    /// Returns the number of blocks in all requests.
    pub fn references(&self) -> usize {
        self.requests.iter().map(|request| request.blocks.len()).sum()
    }

    /// Returns the number of tokens in the first `blocks` blocks of a request.
    pub fn tokens(&self, request: &Request, blocks: usize) -> u64 {
        (blocks as u64 * u64::from(self.tokens_per_part)).min(u64::from(request.info.input_tokens))
    }
}

//! Bounds the memory of running requests. Each step reserves an estimate of what it will allocate, which
//! `tests/gateway/test_memory.py` compares with the real process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::StatusCode;
use parking_lot::Mutex;

use crate::error::{ApiError, Result};

/// The least that a request takes, which limits their number.
const MIN_BYTES: u64 = 256 << 10;
/// The part of that for its connections and tasks.
const BASE_BYTES: u64 = 48 << 10;
/// Copies of a text that exist at a time, such as the item, the message, the engine's request and the database's row.
pub const COPIES: u64 = 4;
/// What parsed JSON allocates for each opening bracket, colon and comma.
const NODE_BYTES: u64 = 160;

/// Estimates the size of this JSON as a `Value`, without its texts. For short messages, that is many times their length.
pub fn tree_bytes(mut json: &[u8]) -> u64 {
    let mut nodes = 0;
    while let Some(byte) = json.split_off_first() {
        nodes += u64::from(matches!(byte, b'{' | b'[' | b':' | b','));
        let mut is_in_string = *byte == b'"';
        while is_in_string {
            let end = memchr::memchr2(b'"', b'\\', json).unwrap_or(json.len());
            is_in_string = json.get(end) == Some(&b'\\');
            json = json.get(end + 1 + usize::from(is_in_string)..).unwrap_or_default();
        }
    }
    nodes * NODE_BYTES
}

/// Estimates what it takes to parse this JSON and to pass it on.
pub fn working_bytes(json: &[u8]) -> u64 {
    COPIES * json.len() as u64 + tree_bytes(json)
}

/// Bytes that several requests share.
pub struct Budget {
    limit: u64,
    used: AtomicU64,
}

impl Budget {
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, used: AtomicU64::new(0) })
    }

    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

/// What one request has taken from the budgets of the gateway and of its tenant. Dropping it returns the bytes.
pub struct Reservation {
    budgets: [Arc<Budget>; 2],
    share: Mutex<Share>,
}

#[derive(Default)]
struct Share {
    taken: u64,
    /// The rest serves the request's next steps.
    in_use: u64,
}

impl Reservation {
    pub fn new(all: &Arc<Budget>, tenant: &Arc<Budget>) -> Self {
        Self { budgets: [Arc::clone(all), Arc::clone(tenant)], share: Mutex::default() }
    }

    pub fn for_request(all: &Arc<Budget>, tenant: &Arc<Budget>) -> Result<Self> {
        let reservation = Self::new(all, tenant);
        reservation.grow(MIN_BYTES)?;
        reservation.reuse();
        Ok(reservation)
    }

    pub fn grow(&self, bytes: u64) -> Result<()> {
        self.grow_within(bytes, |limit| limit)
    }

    /// Takes bytes that later steps will use.
    pub fn take_ahead(&self, bytes: u64) -> Result<()> {
        self.grow(bytes)?;
        let mut share = self.share.lock();
        share.in_use = share.in_use.saturating_sub(bytes);
        Ok(())
    }

    /// May exceed the limits by a quarter, so that new requests are refused before a running one fails.
    pub fn grow_for_answer(&self, bytes: u64) -> Result<()> {
        self.grow_within(bytes, |limit| limit.saturating_add(limit / 4))
    }

    /// Notes that the request holds at least this much already, so that a refusal would free nothing.
    pub fn cover(&self, bytes: u64) {
        let lacking = bytes.saturating_sub(self.share.lock().in_use);
        let _ = self.grow_for_answer(lacking);
    }

    fn grow_within(&self, bytes: u64, ceiling: fn(u64) -> u64) -> Result<()> {
        let mut share = self.share.lock();
        let needed = share.in_use.saturating_add(bytes);
        if let Some(budget) = self.budgets.iter().find(|budget| needed > ceiling(budget.limit)) {
            let message = format!(
                "With its history, the request needs at least {needed} bytes of memory, and the limit is {}. Shorten it, or raise --max-buffered-bytes.",
                budget.limit
            );
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "request_too_large", message));
        }
        let lacking = needed.saturating_sub(share.taken);
        for (index, budget) in self.budgets.iter().enumerate().filter(|_| lacking > 0) {
            let add = |used: u64| used.checked_add(lacking).filter(|sum| *sum <= ceiling(budget.limit));
            if budget.used.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
                release(&self.budgets[..index], lacking);
                let message = format!(
                    "Running requests would hold more than {} bytes. Try again, or raise --max-buffered-bytes.",
                    budget.limit
                );
                return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", message));
            }
        }
        *share = Share { taken: share.taken + lacking, in_use: needed };
        Ok(())
    }

    /// The request has freed what it had read, and keeps the bytes for its next step.
    pub fn reuse(&self) {
        self.share.lock().in_use = BASE_BYTES;
    }

    /// The engine has the prompt, of which at most the token ids are left.
    pub fn shrink(&self) {
        let mut share = self.share.lock();
        let kept = (share.taken / COPIES).max(MIN_BYTES).min(share.taken);
        release(&self.budgets, share.taken - kept);
        *share = Share { taken: kept, in_use: BASE_BYTES };
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        release(&self.budgets, self.share.get_mut().taken);
    }
}

fn release(budgets: &[Arc<Budget>], bytes: u64) {
    for budget in budgets {
        budget.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_at_its_limit_leaves_the_rest_to_others() {
        let all = Budget::new(100);
        let greedy = Budget::new(75);
        let other = Budget::new(75);
        let first = Reservation::new(&all, &greedy);
        first.grow(70).unwrap();
        assert!(first.grow(10).is_err());
        let second = Reservation::new(&all, &other);
        second.grow(30).unwrap();
        assert!(second.grow(1).is_err());
        drop(first);
        second.grow(45).unwrap();
    }

    #[test]
    fn brackets_within_texts_are_no_nodes() {
        assert_eq!(tree_bytes(br#"{"a": ["{\",[:\\", 1]}"#), 4 * NODE_BYTES);
        assert_eq!(tree_bytes(br#"[",\"#), NODE_BYTES);
    }
}

//! Bounds the bytes that running requests hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::StatusCode;

use crate::error::{ApiError, Result};

/// Bytes that several requests share.
pub struct Budget {
    limit: u64,
    used: AtomicU64,
}

impl Budget {
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, used: AtomicU64::new(0) })
    }
}

/// What one request has taken from the budgets of the gateway and of its tenant. Dropping it returns the bytes.
pub struct Reservation {
    budgets: [Arc<Budget>; 2],
    bytes: AtomicU64,
}

impl Reservation {
    pub fn new(all: &Arc<Budget>, tenant: &Arc<Budget>) -> Self {
        Self { budgets: [Arc::clone(all), Arc::clone(tenant)], bytes: AtomicU64::new(0) }
    }

    pub fn grow(&self, bytes: u64) -> Result<()> {
        for (taken, budget) in self.budgets.iter().enumerate() {
            let add = |used: u64| used.checked_add(bytes).filter(|sum| *sum <= budget.limit);
            if budget.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
                release(&self.budgets[..taken], bytes);
                let message = format!(
                    "Running requests would hold more than {} bytes. Try again, or raise --max-buffered-bytes.",
                    budget.limit
                );
                return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", message));
            }
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        release(&self.budgets, *self.bytes.get_mut());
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
        let (all, greedy, other) = (Budget::new(100), Budget::new(75), Budget::new(75));
        let first = Reservation::new(&all, &greedy);
        first.grow(70).unwrap();
        assert!(first.grow(10).is_err());
        let second = Reservation::new(&all, &other);
        second.grow(30).unwrap();
        assert!(second.grow(1).is_err());
        drop(first);
        second.grow(45).unwrap();
    }
}

//! Divides a transfer over TCP into *stripes* of consecutive parts, which move on several connections at the same time.
//!
//! A transfer is entitled to one connection. It takes further ones only while they are spare, and only for one stripe at a time, so
//! it delays neither lookups nor other transfers.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::block_protocol::breaker::BreakerState;
use crate::config::Transport;
use crate::error::{Error, Result};
use crate::rpc::ClientInner;

/// A shorter stripe is not worth its call.
const MIN_STRIPE_BYTES: u64 = 2 << 20;
/// A stripe ends once it has this size, so that its connection soon becomes free for other transfers.
const FULL_STRIPE_BYTES: u64 = 16 << 20;

/// The stripes of one transfer.
pub(crate) struct Stripes<'a> {
    client: &'a ClientInner,
    pub(crate) ranges: Vec<Range<usize>>,
}

impl<'a> Stripes<'a> {
    /// Divides parts of these sizes. `None`: the client does not use TCP, or has no threads for it.
    pub(crate) fn of(client: &'a ClientInner, sizes: impl Iterator<Item = u64> + Clone) -> Option<Self> {
        let threads = client.pool.options.threads as u64;
        if threads == 1 || client.route.read().as_ref()?.transport != Transport::Port {
            return None;
        }
        let full = sizes.clone().sum::<u64>().div_ceil(threads).clamp(MIN_STRIPE_BYTES, FULL_STRIPE_BYTES);
        let mut ranges = Vec::<Range<usize>>::new();
        let mut bytes = 0;
        for (n, size) in sizes.enumerate() {
            match ranges.last_mut() {
                Some(last) if bytes < full => last.end += 1,
                _ => {
                    ranges.push(n..n + 1);
                    bytes = 0;
                }
            }
            bytes += size;
        }
        Some(Self { client, ranges })
    }

    /// Moves the stripes in order, and returns their results when all have ended. No further one starts after `until`, or once the
    /// server is unreachable.
    pub(crate) async fn run<'f, T: Send>(
        &self,
        until: Instant,
        move_stripe: &(dyn Fn(Range<usize>) -> BoxFuture<'f, Result<T>> + Sync),
    ) -> Vec<Result<T>> {
        let pool = &self.client.pool;
        let is_reachable = || pool.breaker.state() == BreakerState::Closed;
        let mut results = Vec::from_iter(self.ranges.iter().map(|_| None));
        let mut waiting = BTreeSet::from_iter(0..self.ranges.len());
        let mut moving = FuturesUnordered::new();
        let mut width = pool.options.threads;
        loop {
            while moving.len() < width
                && let Some(&n) = waiting.first()
                && (n == 0 || (is_reachable() && Instant::now() < until))
            {
                let is_extra = !moving.is_empty();
                let place = if is_extra { pool.spare_place() } else { pool.place().await };
                let Some(place) = place else { break };
                waiting.remove(&n);
                moving.push(async move {
                    let _place = place;
                    if is_extra && !self.prepare_connection().await {
                        return (n, None);
                    }
                    (n, Some(move_stripe(self.ranges[n].clone()).await))
                });
            }
            let Some((n, result)) = moving.next().await else { break };
            if result.is_none() {
                waiting.insert(n);
                width = moving.len().max(1);
            }
            results[n] = result;
        }
        let not_started = || Err(if Instant::now() < until { Error::no_answer() } else { Error::late("transfer") });
        results.into_iter().map(|result| result.unwrap_or_else(not_started)).collect()
    }

    /// Leaves an idle connection in the pool. A server that refuses a further one is not unreachable, and must cost no hit.
    async fn prepare_connection(&self) -> bool {
        let Ok((connection, hello)) = self.client.pool.borrow(&self.client.config).await else { return false };
        self.client.store_hello(hello);
        connection.give_back();
        true
    }
}

//! A large put takes several steps, because the server grants only some blocks at a time. If a step fails, the blocks before it remain
//! stored, so the caller gets their results, and a refusal for each remaining part.
//!
//! While other puts hold all reservations, the server refuses a step with `throttled`. A put that must keep its blocks then waits here,
//! because on the server it would occupy a connection that those puts may need in order to commit.

use std::ops::Range;
use std::time::Duration;

use kvkeep_core::Durability;

use super::reserve::{ReleasedAtEnd, blocks_of_call, has_expired, is_throttled};
use crate::call::Call;
use crate::connection::Greeting;
use crate::convert::Retention;
use crate::error::{Error, Result};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, Put, PutData};
use crate::rpc::{Safety, Tries};

/// A reservation ends early if this client has stalled, and an upgrade fails if its part is evicted. A put that must keep its blocks
/// then reserves again, at most this often.
const MAX_RENEWALS: u32 = 4;

/// A waiting put gives up shortly before its deadline, because a step that runs out of time counts as a failure of the server.
fn may_pause(pause: Duration, left: Duration, time_limit: Duration) -> bool {
    const MAX_MARGIN: Duration = Duration::from_millis(250);
    left > pause + MAX_MARGIN.min(time_limit / 10)
}

/// What the steps of a put through the socket or from registered memory have in common.
pub(super) struct PutCall<'a, D> {
    pub(super) namespace: &'a Namespace,
    pub(super) put: &'a Put<D>,
    pub(super) call: &'a Call,
    pub(super) tries: Tries<'a>,
    /// Leases on the parts that were already present, and reservations that are not committed.
    pub(super) held: ReleasedAtEnd<'a>,
}

/// Collects the results for consecutive blocks of a put.
pub(super) struct PutProgress {
    first_block: usize,
    /// The blocks without a result.
    pub(super) left: Range<usize>,
    /// One result for each part of the blocks before them.
    pub(super) outcomes: Vec<PartOutcome>,
    total_parts: usize,
    retention: Retention,
    /// How often a step may still be repeated because a reservation has ended before its commit.
    renewals: u32,
}

impl PutProgress {
    pub(super) fn of<D>(put: &Put<D>) -> Self {
        Self::of_blocks(put, 0..put.blocks.len())
    }

    pub(super) fn of_blocks<D>(put: &Put<D>, blocks: Range<usize>) -> Self {
        let total_parts = put.blocks[blocks.clone()].iter().map(|block| block.parts.len()).sum();
        let retention = put.retention;
        let must_keep = retention == Retention::Keep || put.durability == Some(Durability::Durable);
        let renewals = if must_keep { MAX_RENEWALS } else { 0 };
        Self { first_block: blocks.start, left: blocks, outcomes: Vec::new(), total_parts, retention, renewals }
    }

    pub(super) fn is_done(&self) -> bool {
        self.left.is_empty()
    }

    /// Returns as many of the remaining blocks as fit into one call.
    pub(super) fn next_step<D: PutData>(&self, put: &Put<D>, hello: &Greeting) -> Range<usize> {
        self.left.start..self.left.start + blocks_of_call(&put.blocks[self.left.clone()], hello)
    }

    /// Records the results for the next `blocks` blocks.
    pub(super) fn advance(&mut self, blocks: usize, outcomes: Vec<PartOutcome>) {
        self.left.start += blocks;
        if self.outcomes.is_empty() {
            // Most puts take one step, and need no second list.
            self.outcomes = outcomes;
        } else {
            self.outcomes.reserve(self.total_parts.saturating_sub(self.outcomes.len()));
            self.outcomes.extend(outcomes);
        }
    }

    /// Records how a step has ended. A failed one is repeated as long as `tries` allows, which is safe because the next attempt finds
    /// the parts that it has stored. Waiting for other puts uses up none of these attempts.
    ///
    /// # Errors
    /// The first step has failed, and the client does not treat its error as a miss.
    pub(super) async fn record_step(
        &mut self,
        step: Result<(usize, Vec<PartOutcome>)>,
        tries: &mut Tries<'_>,
    ) -> Result<()> {
        match step {
            Ok((_, outcomes)) if self.must_repeat(&outcomes) && tries.left("put").is_ok() => self.renewals -= 1,
            // The reservations of one server mean nothing to the next.
            Ok((_, outcomes)) if outcomes.iter().any(has_expired) && tries.has_moved() => {}
            Ok((granted, outcomes)) => match self.reason_to_wait(&outcomes) {
                None => self.advance(granted, outcomes),
                Some((_, pause)) if tries.left("put").is_ok_and(|left| may_pause(pause, left, tries.time_limit)) => {
                    tokio::time::sleep(pause).await;
                }
                Some((error, _)) => self.refuse_rest(error.clone()),
            },
            Err(error) => {
                if tries.awaits_failover(&error).await {
                    return Ok(());
                }
                let Err(error) = tries.retry(error, Safety::Repeatable).await else { return Ok(()) };
                if self.left.start == self.first_block {
                    tries.shared.miss(error.clone())?;
                }
                self.refuse_rest(error);
            }
        }
        Ok(())
    }

    /// Whether a step has lost a reservation of a block that must be kept.
    pub(super) fn must_repeat(&self, outcomes: &[PartOutcome]) -> bool {
        self.renewals > 0 && outcomes.iter().any(has_expired)
    }

    /// If a whole step was throttled and its blocks must not be dropped, returns the refusal and the pause that the server asks for.
    fn reason_to_wait<'a>(&self, outcomes: &'a [PartOutcome]) -> Option<(&'a Error, Duration)> {
        let Some(PartOutcome::Refused(error)) = outcomes.first() else { return None };
        let must_wait = self.retention == Retention::Keep && outcomes.iter().all(is_throttled);
        must_wait.then_some((error, error.retry_after()?))
    }

    /// Ends the put by refusing all parts that have no result.
    pub(super) fn refuse_rest(&mut self, error: Error) {
        self.left.start = self.left.end;
        self.outcomes.resize(self.total_parts, PartOutcome::Refused(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_put_waits_for_most_of_a_short_or_long_deadline_and_leaves_time_for_its_last_step() {
        let ms = Duration::from_millis;
        for (time_limit, left, expected) in
            [(200, 199, true), (200, 80, true), (200, 60, false), (60_000, 400, true), (60_000, 200, false)]
        {
            assert_eq!(may_pause(ms(50), ms(left), ms(time_limit)), expected, "{left} of {time_limit} ms");
        }
    }
}

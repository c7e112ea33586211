//! A slot's state is too large for one call of the server, so the gateway stores it as many parts, each under its own key. This module
//! looks them up, gets them and puts them in batches.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_client::{
    CachedPrefix, Call, ErrorKind, GetItem, LookupQuery, Namespace, PartOutcome, Put, PutBlock, Retention,
};
use kvkeep_core::MissReason;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// Bytes of one get or put. A load keeps `LOADS_IN_FLIGHT` of them in memory, and a save one.
const BATCH_BYTES: usize = 8 << 20;
const LOADS_IN_FLIGHT: usize = 3;
pub const QUERIES_PER_LOOKUP: usize = 256;

#[derive(Debug)]
struct NotReturned(MissReason);

impl std::fmt::Display for NotReturned {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "KVKeep has not returned a block that it had found ({})", self.0)
    }
}

/// Returns the reason under which the hit rate counts the tokens of a restore that has failed.
pub fn miss_reason(error: &anyhow::Error) -> MissReason {
    if let Some(NotReturned(reason)) = error.downcast_ref() {
        return *reason;
    }
    match error.downcast_ref::<kvkeep_client::Error>() {
        Some(error) if error.kind() == ErrorKind::Late => MissReason::Late,
        Some(error) if error.is_throttled() => MissReason::Throttled,
        Some(error) if error.is_unreachable() => MissReason::Unreachable,
        None if error.is::<tokio::time::error::Elapsed>() => MissReason::Late,
        _ => MissReason::Io,
    }
}

pub struct Parts {
    pub namespace: Namespace,
    pub max_bytes: usize,
}

impl Parts {
    fn batch(&self) -> usize {
        (BATCH_BYTES / self.max_bytes).max(1)
    }

    pub async fn which_stored(&self, keys: &[Bytes], call: &Call) -> Result<Vec<bool>> {
        Ok(self.look_up_each(keys, call).await?.iter().map(|found| found.prefix_blocks > 0).collect())
    }

    /// Whether a part is certainly gone. A node that answers late may still have it.
    pub async fn is_any_lost(&self, keys: &[Bytes], call: &Call) -> Result<bool> {
        let is_lost = |found: &CachedPrefix| found.prefix_blocks == 0 && found.reason != Some(MissReason::Late);
        Ok(self.look_up_each(keys, call).await?.iter().any(is_lost))
    }

    async fn look_up_each(&self, keys: &[Bytes], call: &Call) -> Result<Vec<CachedPrefix>> {
        let mut found = Vec::new();
        for keys in keys.chunks(QUERIES_PER_LOOKUP) {
            let queries: Vec<_> = keys.iter().map(|key| LookupQuery::of(vec![key.clone()])).collect();
            found.extend(self.look_up(&queries, call).await?);
        }
        Ok(found)
    }

    pub async fn count_stored(&self, keys: &[Bytes], call: &Call) -> Result<usize> {
        if keys.is_empty() {
            return Ok(0);
        }
        Ok(self.look_up(&[LookupQuery::of(keys.to_vec())], call).await?[0].prefix_blocks as usize)
    }

    /// Returns the stored prefix with its tiers. `None`: there are no keys.
    pub async fn stored_prefix(&self, keys: &[Bytes], call: &Call) -> Result<Option<CachedPrefix>> {
        if keys.is_empty() {
            return Ok(None);
        }
        Ok(self.look_up(&[LookupQuery { statuses: true, ..LookupQuery::of(keys.to_vec()) }], call).await?.pop())
    }

    async fn look_up(&self, queries: &[LookupQuery], call: &Call) -> Result<Vec<CachedPrefix>> {
        let checked = |found: kvkeep_client::Result<CachedPrefix>| {
            let found = found?;
            // The SDK reports a server that does not answer as a miss. `Late` can also mean another node.
            ensure!(found.reason != Some(MissReason::Unreachable), "KVKeep is unreachable");
            Ok(found)
        };
        self.namespace.lookup_many(queries, call).await?.into_iter().map(checked).collect()
    }

    pub async fn get(&self, keys: &[Bytes], call: &Call) -> Result<Vec<Bytes>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
        let parts = self.namespace.get(&items, None, call).await?;
        if let Some(miss) = parts.iter().find(|part| !part.is_hit()) {
            bail!(NotReturned(miss.reason.unwrap_or(MissReason::Io)));
        }
        Ok(parts.into_iter().map(|part| part.data).collect())
    }

    /// Gets parts in batches, and passes each batch with the index of its first part to `write`, which may block.
    pub async fn get_each<F>(&self, keys: &[Bytes], call: &Call, write: F) -> Result<()>
    where
        F: Fn(usize, Vec<Bytes>) -> Result<()> + Clone + Send + 'static,
    {
        let load = |first: usize| {
            let write = write.clone();
            async move {
                let parts = self.get(&keys[first..keys.len().min(first + self.batch())], call).await?;
                spawn_blocking(move || write(first, parts)).await?
            }
        };
        stream::iter((0..keys.len()).step_by(self.batch()))
            .map(load)
            .buffer_unordered(LOADS_IN_FLIGHT)
            .try_collect()
            .await
    }

    /// Puts the parts of `chain` behind the blocks `before`, in batches. `read` returns those of a range of indices, and may block.
    pub async fn put_each<F>(&self, before: &[Bytes], chain: &[Bytes], call: &Call, read: F) -> Result<()>
    where
        F: Fn(std::ops::Range<usize>) -> Result<Vec<Vec<u8>>> + Clone + Send + 'static,
    {
        for first in (0..chain.len()).step_by(self.batch()) {
            let range = first..chain.len().min(first + self.batch());
            let read = read.clone();
            let parts = spawn_blocking(move || read(range)).await??;
            let blocks = chain[first..].iter().zip(parts).map(|(key, part)| PutBlock::of(key.clone(), part.into()));
            let parent = chain[..first].last().or(before.last()).cloned();
            let put =
                Put { parent, first_block: (before.len() + first) as u32, blocks: blocks.collect(), ..Put::default() };
            self.put_all(put, call).await?;
        }
        Ok(())
    }

    /// Also stores the parts that another client is writing, since it may never finish.
    async fn put_all(&self, mut put: Put, call: &Call) -> Result<()> {
        let until = Instant::now() + call.deadline.unwrap_or(self.namespace.client().config().deadline);
        loop {
            let mut pause = None;
            for outcome in self.namespace.put(&put, call).await? {
                match outcome {
                    PartOutcome::Refused(error) => return Err(error.into()),
                    PartOutcome::InProgressElsewhere { retry_after } => pause = Some(retry_after),
                    PartOutcome::Stored { .. } | PartOutcome::AlreadyPresent { .. } => {}
                }
            }
            let Some(pause) = pause else { return Ok(()) };
            // Only servers up to 0.5 make a put give way although it must keep its blocks.
            if put.retention == Retention::Keep {
                ensure!(Instant::now() + pause < until, "another client is writing a block of the state");
                tokio::time::sleep(pause).await;
            }
            put.retention = Retention::Keep;
        }
    }
}

/// Returns the options for a call on something else than whole blocks, which the server would count as tokens of a prompt.
pub fn aside(call: &Call) -> Call {
    call.clone().uncounted()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::{Context as _, anyhow};

    use super::*;

    #[tokio::test]
    async fn a_failed_restore_counts_under_its_own_reason() {
        let timeout = tokio::time::timeout(Duration::ZERO, std::future::pending::<()>()).await;
        let refusal = |kind| anyhow!(kvkeep_client::Error::from(kvkeep_core::Error::new(kind, "refused")));
        for (error, reason) in [
            (timeout.context("not loaded in time").unwrap_err(), MissReason::Late),
            (anyhow!(NotReturned(MissReason::Evicted)).context("no state"), MissReason::Evicted),
            (refusal(kvkeep_core::ErrorKind::Throttled), MissReason::Throttled),
            (anyhow!("the engine cannot read the slot file"), MissReason::Io),
        ] {
            assert_eq!(miss_reason(&error), reason, "{error:#}");
        }
    }
}

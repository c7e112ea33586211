//! Serves a request like an engine: looks up the prompt, gets and compares the cached blocks, and puts the others.
//!
//! A request has two phases. If the server is unreachable, the current phase is repeated.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use kvkeep_client::{
    CachedPrefix, Call, Error, ErrorKind, GetItem, LookupQuery, Namespace, PartOutcome, Put, PutBlock, PutPart,
    Retention,
};
use kvkeep_core::{Durability, ErrorKind as CoreKind, MissReason, PartStatus, RequestId, Tier, Version};
use parking_lot::{Mutex, MutexGuard};

use super::ledger::{Ledger, PartName, SessionLedger};
use super::options::{PaceArg, PolicyClockArg, ReplayOptions};
use super::tally::{FirstHit, Tally};
use crate::blocks::{PrefixId, key, seed};
use crate::part_bytes;
use crate::trace::Request;

/// Pause before a phase is repeated.
pub(super) const OUTAGE_PAUSE: Duration = Duration::from_millis(50);
/// Longest pause that a server can request.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Duration of a lease: long enough for the gets of a request, and short if this program crashes.
const LEASE: Duration = Duration::from_secs(30);

/// A replay, which all engines share.
pub struct Replay {
    /// The checked flags.
    pub options: ReplayOptions,
    /// The namespace of the blocks.
    pub namespace: Namespace,
    /// Blocks that were acknowledged as durable.
    pub ledger: Ledger,
    /// Sessions that were acknowledged.
    pub sessions: SessionLedger,
    pub(super) counts: Mutex<Tally>,
    /// Time of the first hit after a restart.
    pub first_hit: FirstHit,
    /// Start of the replay.
    pub began: Instant,
}

/// The blocks that were read, from the start of the prefix. Each has its tokens and the slowest tier that had its parts.
pub type Read = Vec<(u64, Option<Tier>)>;

/// A request after its first phase.
pub struct LoadedPrefix {
    call: Call,
    keys: Vec<Bytes>,
    /// The blocks that were read.
    pub read: Read,
}

/// Whether the call can succeed later: the server is unreachable or busy.
pub(super) fn passes(error: &Error) -> bool {
    error.is_retryable()
        || matches!(
            error.kind(),
            ErrorKind::Unreachable
                | ErrorKind::Late
                | ErrorKind::HelloRequired
                | ErrorKind::Refused(CoreKind::Expired | CoreKind::Unavailable | CoreKind::Throttled | CoreKind::Full)
        )
}

impl Replay {
    /// Returns the counters. Do not hold the lock across an await.
    pub fn tally(&self) -> MutexGuard<'_, Tally> {
        self.counts.lock()
    }

    /// Serves one request.
    pub async fn serve(&self, request: &Request) -> anyhow::Result<()> {
        if self.options.args.pace == PaceArg::Trace {
            tokio::time::sleep_until((self.began + Duration::from_millis(request.at_ms)).into()).await;
        }
        let loaded = self.load(request).await?;
        self.store(request, &loaded).await?;
        self.release(&loaded).await;
        Ok(())
    }

    /// Looks up the prompt of a request, and gets its cached blocks. They stay leased.
    pub async fn load(&self, request: &Request) -> anyhow::Result<LoadedPrefix> {
        let id = RequestId::new(&request.number.to_be_bytes()).expect("8 bytes are a request id");
        let trace_clock = self.options.args.policy_clock == PolicyClockArg::Trace;
        let policy_clock = trace_clock.then_some(kvkeep_core::Instant(request.at_ms));
        let call = Call { info: request.info, policy_clock, ..Call::of(id) };
        let keys: Vec<Bytes> = request.blocks.iter().map(|block| key(block.0)).collect();
        let read = self.retry("read", || self.read(request, &keys, &call)).await?;
        Ok(LoadedPrefix { call, keys, read })
    }

    /// Puts the other blocks of a request, and counts it.
    pub async fn store(
        &self,
        request: &Request,
        LoadedPrefix { call, keys, read }: &LoadedPrefix,
    ) -> anyhow::Result<()> {
        self.put_from(request, keys, read.len(), self.options.retention(), call).await?;
        if self.options.is_kept(request.session) {
            self.keep(request, keys, call).await?;
        }
        let mut tally = self.tally();
        tally.requests += 1;
        tally.input_tokens += u64::from(request.info.input_tokens);
        read.iter().for_each(|(tokens, tier)| tally.hit(*tokens, *tier));
        Ok(())
    }

    /// Ends the lease of a request. If this fails, the lease ends by itself.
    pub async fn release(&self, LoadedPrefix { call, .. }: &LoadedPrefix) {
        let brief = call.clone().within(Duration::from_secs(1));
        if let Err(e) = self.namespace.release(&[], std::slice::from_ref(&call.request_id), &brief).await {
            self.tally().error("release", &e);
        }
    }

    /// Puts the blocks of a prefix from one on, in batches.
    pub(super) async fn put_from(
        &self,
        request: &Request,
        keys: &[Bytes],
        first: usize,
        retention: Retention,
        call: &Call,
    ) -> anyhow::Result<()> {
        let mut done = first;
        while done < keys.len() {
            match self.retry("put", || self.put_batch(request, keys, done, retention, call)).await? {
                0 => break,
                blocks => done += blocks,
            }
        }
        Ok(())
    }

    /// Repeats a call while the server is unreachable, restarting or full.
    pub(super) async fn retry<T, Fut>(&self, what: &str, phase: impl Fn() -> Fut) -> anyhow::Result<T>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let began = Instant::now();
        loop {
            match phase().await {
                Err(e) if passes(&e) && began.elapsed() <= self.options.outage() => {
                    let pause = e.retry_after().unwrap_or(OUTAGE_PAUSE).clamp(OUTAGE_PAUSE, MAX_PAUSE);
                    tokio::time::sleep(pause).await;
                }
                done => return done.with_context(|| format!("{what}, repeated for {:?}", began.elapsed())),
            }
        }
    }

    /// Counts a failure.
    pub(super) fn failed(&self, method: &'static str) -> impl Fn(Error) -> Error + '_ {
        move |error| {
            self.tally().error(method, &error);
            error
        }
    }

    /// Looks up the prefix with a lease, and gets all parts that the rules require.
    async fn read(&self, request: &Request, keys: &[Bytes], call: &Call) -> Result<Read, Error> {
        // A prefix can have more keys than one call allows. Only the first ones are looked up.
        let bound = self.namespace.client().hello().limits.max_batch_keys.max(1);
        let query = LookupQuery::of(keys[..keys.len().min(bound)].to_vec()).leased(LEASE);
        let began = Instant::now();
        let found = self.namespace.lookup(&query, call).await.map_err(self.failed("lookup"))?;
        self.tally().lookup_latency.note(began.elapsed());
        let boundary = found.prefix_blocks as usize;
        let mut read = Read::new();
        let step = self.options.blocks_per_batch(self.options.args.get_batch_bytes);
        while read.len() < boundary {
            let (from, to) = (read.len(), boundary.min(read.len() + step));
            read.extend(self.get_batch(request, keys, from..to, &found, call).await?);
            if read.len() < to {
                break;
            }
        }
        if read.len() < boundary && !self.options.prefixes_are_usable() {
            // The parts of windows and states belong to the longer prefix. A shorter prefix needs others.
            read.clear();
        }
        Ok(read)
    }

    /// Gets blocks. Returns the complete and correct ones, up to the first other one.
    async fn get_batch(
        &self,
        request: &Request,
        keys: &[Bytes],
        range: std::ops::Range<usize>,
        found: &CachedPrefix,
        call: &Call,
    ) -> Result<Read, Error> {
        let needed = |i: usize| self.options.needed_parts(i as u32, found.prefix_blocks);
        let item = |i: usize| needed(i).map(move |(group, rank)| GetItem::part(keys[i].clone(), group, rank));
        let items: Vec<_> = range.clone().flat_map(item).collect();
        let began = Instant::now();
        let parts = self.namespace.get(&items, found.lease_id(), call).await.map_err(self.failed("get"))?;
        self.tally().get_latency.note(began.elapsed());
        let (mut parts, mut read, mut whole) = (parts.into_iter(), Read::new(), true);
        for i in range {
            let mut slowest = None;
            for ((group, rank), part) in needed(i).zip(parts.by_ref()) {
                if part.is_hit() {
                    self.tally().bytes_read += part.data.len() as u64;
                    whole &= self.verify(PartName { id: request.blocks[i], group, rank }, &part.data) == 0;
                    slowest = slowest.max(part.tier);
                } else {
                    whole = false;
                    let reason = part.reason.map_or(part.status.word(), |reason| reason.word());
                    *self.tally().parts_lost.entry(reason.to_owned()).or_default() += 1;
                }
                // Comparing megabytes takes milliseconds, so other tasks get a turn.
                tokio::task::yield_now().await;
            }
            if whole {
                self.first_hit.note(began);
                // The last block of a request can be partly filled.
                let each = u64::from(self.options.layout.tokens_per_block);
                let tokens = u64::from(request.info.input_tokens).saturating_sub(i as u64 * each).min(each);
                read.push((tokens, slowest));
            }
        }
        Ok(read)
    }

    /// Compares all bytes of a part. Returns the number of wrong ones.
    fn verify(&self, block: PartName, data: &[u8]) -> u64 {
        let missing = self.options.args.part_bytes.0.abs_diff(data.len() as u64);
        let wrong = part_bytes::wrong_bytes(seed(block.id, block.group, block.rank), data) + missing;
        let mut tally = self.tally();
        tally.bytes_verified += data.len() as u64;
        tally.bytes_wrong += wrong;
        tally.parts_wrong += u64::from(wrong > 0);
        wrong
    }

    /// Puts the next blocks of a prefix. Returns how many are done. 0: the others are not worth a try.
    async fn put_batch(
        &self,
        request: &Request,
        keys: &[Bytes],
        from: usize,
        retention: Retention,
        call: &Call,
    ) -> Result<usize, Error> {
        let options = &self.options;
        let to = keys.len().min(from + options.blocks_per_batch(options.args.put_batch_bytes));
        let durability = options.durability(request.session);
        let part = |id: PrefixId, (group, rank)| {
            let data = part_bytes::block(seed(id, group, rank), options.args.part_bytes.0 as usize);
            PutPart { group, rank, data }
        };
        let block = |i: usize| {
            let parts = options.layout.parts_at(i as u32).map(|name| part(request.blocks[i], name)).collect();
            PutBlock { key: keys[i].clone(), parts, token_ids: Vec::new() }
        };
        let put = Put {
            parent: from.checked_sub(1).map(|i| keys[i].clone()),
            first_block: from as u32,
            blocks: (from..to).map(block).collect(),
            durability: Some(durability),
            retention,
            ..Put::default()
        };
        let began = Instant::now();
        let outcomes = self.namespace.put(&put, call).await.map_err(self.failed("put"))?;
        let mut tally = self.tally();
        tally.put_latency.note(began.elapsed());
        let (mut outcomes, mut refused) = (outcomes.into_iter(), None);
        for (i, &id) in (from..).zip(&request.blocks[from..to]) {
            for ((group, rank), outcome) in options.layout.parts_at(i as u32).zip(outcomes.by_ref()) {
                let block = PartName { id, group, rank };
                match outcome {
                    PartOutcome::Stored { version, durability } => {
                        tally.parts_stored += 1;
                        tally.bytes_written += options.args.part_bytes.0;
                        self.ledger.note(block, durability, Some(version));
                    }
                    PartOutcome::AlreadyPresent { durability, version, .. } => {
                        tally.parts_present += 1;
                        self.ledger.note(block, durability, version);
                    }
                    PartOutcome::InProgressElsewhere { .. } => tally.parts_in_progress += 1,
                    PartOutcome::Refused(e) => {
                        tally.error("put", &e);
                        refused.get_or_insert(e);
                    }
                }
            }
        }
        let busy = |e: &Error| matches!(e.kind(), ErrorKind::Refused(CoreKind::Throttled | CoreKind::Full));
        match refused {
            None => Ok(to - from),
            // Without durability, the engine continues without the block. Otherwise it waits for space.
            Some(e) if busy(&e) && durability == Durability::Cached && retention == Retention::BestEffort => Ok(0),
            Some(e) => Err(e),
        }
    }
}

/// The state of blocks that were acknowledged as durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Checked {
    /// Number of different parts that were acknowledged. All of them were read.
    pub blocks_acknowledged: u64,
    /// Number of them that are missing or have wrong bytes.
    pub blocks_lost: u64,
    /// Number of them that are correct, but have another version.
    pub versions_changed: u64,
    /// Number of bytes that were compared.
    pub bytes_compared: u64,
    /// Number of wrong bytes.
    pub bytes_wrong: u64,
}

impl Replay {
    /// Gets all parts that were acknowledged as durable, and compares all bytes.
    pub async fn check_promises(&self) -> anyhow::Result<Checked> {
        let per_batch =
            usize::try_from(self.options.args.get_batch_bytes.0 / self.options.args.part_bytes.0).unwrap_or(usize::MAX);
        let mut checked = Checked::default();
        for batch in self.ledger.promises().chunks(per_batch.max(1)) {
            self.read_back(batch.to_vec(), &mut checked).await?;
        }
        Ok(checked)
    }

    /// Gets parts in one call and compares all bytes. Waits for parts that are being stored.
    pub(super) async fn read_back(
        &self,
        mut open: Vec<(PartName, Option<Version>)>,
        checked: &mut Checked,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        while !open.is_empty() {
            let items: Vec<_> = open.iter().map(|(b, _)| GetItem::part(key(b.id.0), b.group, b.rank)).collect();
            let get =
                || async { self.namespace.get(&items, None, &Call::default()).await.map_err(self.failed("check")) };
            let parts = self.retry("check", get).await?;
            let mut again = Vec::new();
            for ((block, version), part) in open.into_iter().zip(parts) {
                let later = matches!(part.status, PartStatus::Loading | PartStatus::Pending | PartStatus::Throttled)
                    || matches!(part.reason, Some(MissReason::Late));
                if !part.is_hit() && later && began.elapsed() < self.options.outage() {
                    again.push((block, version));
                    continue;
                }
                checked.blocks_acknowledged += 1;
                let wrong = if part.is_hit() { self.verify(block, &part.data) } else { 0 };
                checked.bytes_compared += part.data.len() as u64;
                checked.bytes_wrong += wrong;
                if part.is_hit() && wrong == 0 {
                    checked.versions_changed += u64::from(version.is_some() && part.version != version);
                } else {
                    checked.blocks_lost += 1;
                }
                // Comparing takes milliseconds, as above.
                tokio::task::yield_now().await;
            }
            open = again;
            if !open.is_empty() {
                tokio::time::sleep(OUTAGE_PAUSE).await;
            }
        }
        Ok(())
    }
}

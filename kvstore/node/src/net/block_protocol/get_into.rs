//! Get into registered memory: the server copies from the slot into the memory of the client, or the NVMe device writes there.
//! [`crate::read::region`] decides how each part is read. This file divides the parts among tasks, and builds the reply.
//!
//! Lower bound for a part of 1 MiB: one copy (1 MiB read, 1 MiB written), which also computes the
//! checksums, and no system call except for the two messages. From NVMe: a DMA transfer into the region,
//! and one pass for the checksums. A part that is lent to the client costs only that pass.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvkeep_core::checksum::RunningSums;
use kvkeep_core::{Error, ErrorKind, MissReason, PartMeta, Result, Tier};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::config::VerifyDram;
use kvkeep_store::get::{Compare, Fetched, PartRead};
use kvkeep_store::{failpoint, loans};
use kvkeep_tiers::client_memory::CancelFlag;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::loan::{LoanDraft, ReplyWithLoan};
use super::scatter::{Copied, Scatter, cancel_flag, side_by_side};
use crate::api::Api;
use crate::api::get::{Get, hit_reply, miss, no_hit};
use crate::clients::connection::ClientHello;
use crate::clients::read_budget::ReadBudget;
use crate::config::machine::cores;
use crate::read::ReadPlan;
use crate::read::region::{RegionPart, RegionRead};

/// A batch of small parts counts as this many of the reads that a get may have at a time.
const READS_PER_BATCH: usize = 16;

/// One call. Several tasks can serve it.
pub struct GetInto {
    api: Arc<Api>,
    /// The parts, with caller and context.
    pub get: Get,
    into: Vec<Scatter>,
    cancel_flag: Option<CancelFlag>,
    compare: Compare,
    want_sums: bool,
    /// If all parts are in DRAM, they need no budget: each task holds one part only while it copies it.
    plan: ReadPlan,
    budget: ReadBudget,
    next: AtomicUsize,
    loan: Mutex<Option<LoanDraft>>,
}

impl GetInto {
    /// Checks a call.
    pub fn open(api: &Arc<Api>, hello: &ClientHello, request: v1::GetIntoRequest) -> Result<Self> {
        let mut get = request.get.unwrap_or_default();
        let get = api.get(api.call(hello, get.ctx.take())?, get)?;
        if request.into.len() != get.reads.len() {
            return Err(Error::new(ErrorKind::InvalidArgument, "get_into needs one entry in `into` for each item")
                .with("items", get.reads.len())
                .with("into", request.into.len()));
        }
        let compare = match api.config.dram.verify_dram {
            VerifyDram::Never => Compare::None,
            VerifyDram::Sampled => Compare::One,
            VerifyDram::Always => Compare::All,
        };
        let plan = get.plan(&api.reads);
        let lends = !request.loan_files.is_empty() && hello.via.may_map(&api.config.auth);
        Ok(Self {
            loan: Mutex::new(lends.then(|| LoanDraft::new(api, get.call.caller, &request.loan_files)).flatten()),
            into: Scatter::open_all(api, hello.instance, request.into)?,
            cancel_flag: cancel_flag(api, hello.instance, request.cancel_flag)?,
            compare,
            want_sums: request.want_sums,
            plan,
            budget: get.budget(api),
            next: AtomicUsize::new(0),
            api: Arc::clone(api),
            get,
        })
    }

    /// Serves the call.
    pub async fn run(self, stop: CancellationToken) -> Result<ReplyWithLoan> {
        let mut meter = self.get.meter(&self.api.telemetry);
        let _transfer = self.api.clients.admission.begin_get(self.get.call.caller.tenant, self.plan.all_in_dram);
        if self.get.current {
            self.get.count(&self.api.blocks);
        }
        // Copies need processors. Reads from the device only wait, so more of them can run at the same time.
        let tasks = if self.plan.all_in_dram { cores() } else { self.api.parts_ahead().max(cores()) };
        let this = Arc::new(self);
        let mut items = this.read_small_parts(tasks, &stop).await?;
        let mut is_done = vec![false; this.get.reads.len()];
        items.iter().for_each(|reply| is_done[reply.item as usize] = true);
        let left: Arc<[usize]> = (0..is_done.len()).filter(|item| !is_done[*item]).collect();
        // All tasks have ended here, so nothing is copied after the reply.
        for replies in
            side_by_side(tasks.min(left.len()), || Arc::clone(&this).work(Arc::clone(&left), stop.clone())).await
        {
            items.extend(replies??);
        }
        items.sort_unstable_by_key(|reply: &v1::GetReply| reply.item);
        items.iter().for_each(|reply| meter.reply(reply));
        let (loan, descriptor) =
            this.loan.lock().take().filter(|loan| !loan.lent.is_empty()).map(LoanDraft::grant).unzip();
        Ok((Message::GetIntoReply(v1::GetIntoReply { items, loan }), descriptor))
    }

    /// Runs the batches of small parts. Returns the hits, and leaves all other items to [`Self::work`].
    async fn read_small_parts(self: &Arc<Self>, tasks: usize, stop: &CancellationToken) -> Result<Vec<v1::GetReply>> {
        let mut hits = Vec::with_capacity(self.get.reads.len());
        if self.get.current
            && let Some(len) = self.reader().batch_len()
        {
            let tasks = (tasks / READS_PER_BATCH).clamp(1, self.get.reads.len().div_ceil(len));
            for some in side_by_side(tasks, || Arc::clone(self).read_batches(len, stop.clone())).await {
                hits.extend(some?);
            }
            self.next.store(0, Ordering::Relaxed);
        }
        Ok(hits)
    }

    async fn read_batches(self: Arc<Self>, len: usize, stop: CancellationToken) -> Vec<v1::GetReply> {
        let (mut hits, deadline) = (Vec::new(), self.get.call.deadline);
        loop {
            let first = self.next.fetch_add(len, Ordering::Relaxed);
            let items = first..self.get.reads.len().min(first + len);
            if items.is_empty() || stop.is_cancelled() || tokio::time::Instant::now() >= deadline {
                return hits;
            }
            let delivered = |item: usize, meta: &PartMeta, tier: Tier| hits.push(self.hit(item, meta, tier, 0));
            self.reader().batch(items, delivered).await;
        }
    }

    async fn work(self: Arc<Self>, items: Arc<[usize]>, stop: CancellationToken) -> Result<Vec<v1::GetReply>> {
        let mut replies = Vec::new();
        let mut copied = 0;
        loop {
            let Some(&item) = items.get(self.next.fetch_add(1, Ordering::Relaxed)) else { return Ok(replies) };
            let read = &self.get.reads[item];
            replies.push(if stop.is_cancelled() {
                self.missed(item, MissReason::Cancelled)
            } else if tokio::time::Instant::now() >= self.get.call.deadline {
                self.missed(item, MissReason::Late)
            } else {
                self.item(item, read).await?
            });
            copied += self.into[item].bytes();
            if copied >= 1 << 20 && self.next.load(Ordering::Relaxed) < items.len() {
                copied = 0;
                // A copy of 1 MiB takes about 70 us. Other tasks of this thread can run between two copies.
                tokio::task::yield_now().await;
            }
        }
    }

    async fn item(self: &Arc<Self>, item: usize, read: &PartRead) -> Result<v1::GetReply> {
        if !self.get.current {
            return Ok(self.missed(item, MissReason::Weights));
        }
        failpoint::at("get_into.begun");
        // A whole part is verified during its copy. If it is damaged, a verifying fetch quarantines it and tries the other tier.
        let mut verify_copy = self.compare == Compare::All && (read.offset, read.length) == (0, 0);
        let compare = if verify_copy { Compare::None } else { self.compare };
        let (mut fetched, _charge) = match self.reader().part(item, compare).await {
            RegionPart::Fetched(fetched, charge) => (fetched, charge),
            RegionPart::Delivered(meta, tier) => return Ok(self.hit(item, &meta, tier, 0)),
            RegionPart::Late => return Ok(self.missed(item, MissReason::Late)),
            RegionPart::Revoked => return Ok(self.revoked(item)),
        };
        loop {
            if let Some(reply) = self.copy(item, fetched, std::mem::take(&mut verify_copy)).await? {
                return Ok(reply);
            }
            fetched = self.api.reads.fetch(&self.plan, read.clone(), self.compare).await;
        }
    }

    fn reader(&self) -> RegionRead<'_, Scatter> {
        RegionRead {
            path: &self.api.reads,
            plan: &self.plan,
            reads: &self.get.reads,
            targets: self.into.as_slice(),
            cancel_flag: self.cancel_flag.as_ref(),
            budget: &self.budget,
            deadline: self.get.call.deadline,
        }
    }

    /// Lends a part, or copies it into the region. `None`: `verify` was set, and the part is damaged.
    async fn copy(self: &Arc<Self>, item: usize, fetched: Fetched, verify: bool) -> Result<Option<v1::GetReply>> {
        let (part, meta, range, tier) = match fetched {
            Fetched::No(status, reason) => return Ok(Some(no_hit(item, status, reason))),
            Fetched::Bad(error) => return Err(error),
            Fetched::Hit { part, meta, range, tier, .. } => (part, meta, range, tier),
        };
        if range.len() as u64 > self.into[item].bytes() {
            return Ok(Some(miss(item, MissReason::Layout)));
        }
        let lent = self.loan.lock().as_mut().and_then(|loan| loan.slots.lend_part(&part));
        if let Some((file, offset)) = lent {
            // A part from another tier was verified in this slot when it arrived.
            if verify && tier == Tier::Dram && !loans::is_intact(&part, &meta) {
                return Ok(None);
            }
            if let Some(loan) = &mut *self.loan.lock() {
                loan.lent.push(v1::LentSlot { item: item as u32, file, offset: offset + range.start as u64 });
            }
            return Ok(Some(self.hit(item, &meta, tier, range.start)));
        }
        let (this, start) = (Arc::clone(self), range.start);
        let write = move || {
            let mut sums = verify.then(RunningSums::default);
            let copied = this.into[item].write(&part[range], sums.as_mut(), this.cancel_flag.as_ref())?;
            Ok((copied, sums.map(RunningSums::finish)))
        };
        let copied = self.into[item].copy(write).await;
        failpoint::at("get_into.copied");
        Ok(match copied {
            Ok((Copied::Yes, sums)) => {
                sums.is_none_or(|sums| sums == meta.sums).then(|| self.hit(item, &meta, tier, start))
            }
            Ok((Copied::Revoked, _)) => Some(self.revoked(item)),
            // The memory of the client has failed. Only this part is a miss.
            Err(error) => {
                tracing::debug!(%error, "cannot write to registered memory");
                Some(miss(item, MissReason::Io))
            }
        })
    }

    fn missed(&self, item: usize, reason: MissReason) -> v1::GetReply {
        self.api.blocks.counters.missed(reason);
        miss(item, reason)
    }

    fn revoked(&self, item: usize) -> v1::GetReply {
        self.api.telemetry.counters.revoked_copies.one();
        miss(item, MissReason::Cancelled)
    }

    fn hit(&self, item: usize, meta: &PartMeta, tier: Tier, offset: usize) -> v1::GetReply {
        let mut reply = hit_reply(item, meta, tier, offset);
        reply.last = true;
        if !self.want_sums {
            reply.crc32.clear();
        }
        reply
    }
}

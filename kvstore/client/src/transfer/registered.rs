//! Calls on blocks without sending their bytes: into regions, from regions, and in mapped memory. See
//! [`crate::region`].

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kvkeep_core::ids::LeaseId;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use super::progress::PutCall;
use super::reserve::{read_commit, read_reserve};
use crate::block_protocol::pending_release::PendingRelease;
use crate::block_protocol::pool::PooledConnection;
use crate::call::Call;
use crate::client::Client;
use crate::convert;
use crate::error::{Error, Result};
use crate::get::item::{GetItem, GetResult};
use crate::lookup::{CachedPrefix, LookupQuery, carried_releases};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, PutData};
use crate::region::cancel_flags::CallCancelFlag;
use crate::region::loan::BorrowedSlots;
use crate::region::mapped::{self, MappedPart, PageTable};
use crate::region::{MemorySlice, Region};
use crate::rpc::{BlockRequest, Safety, Tries, bounded};
use crate::transfer::pinning::link;
use crate::transfer::socket::sink::RegionSink;
use crate::transfer::socket::striped::get_through_stripes;

/// After a call ended early, a running copy gets this time to end. After that, its memory is in doubt.
const COPY_END_WAIT: Duration = Duration::from_millis(10);
/// Interval of checks for memory in doubt.
const SETTLE_POLL: Duration = Duration::from_millis(5);

/// Result of a lookup with mapped memory.
#[derive(Clone, Debug)]
pub struct MappedPrefix {
    /// The cached prefix. Its lease protects the parts.
    pub found: CachedPrefix,
    /// The parts of the cached blocks in order. Empty if this client cannot map the memory of the server.
    pub parts: Vec<MappedPart>,
}

impl MappedPrefix {
    /// Maps zeroes in a forked child where its parent had the blocks, for code that still uses
    /// [`MappedBytes::as_ptr`](mapped::MappedBytes::as_ptr). Takes no lock. Does nothing in other processes.
    pub fn after_fork(&self) {
        mapped::after_fork(&self.parts);
    }
}

impl Namespace {
    /// [`Self::get_into_region`] for memory that can be shared with the server. Parts that it lends to `slots` are not copied.
    pub(crate) fn get_into_registered<'a>(
        &'a self,
        items: &'a [GetItem],
        buffers: &'a [MemorySlice],
        lease: Option<LeaseId>,
        call: &'a Call,
        mut slots: Option<&'a mut BorrowedSlots>,
    ) -> BoxFuture<'a, Result<Vec<GetResult>>> {
        Box::pin(async move {
            let shared = &self.client.shared;
            let mut tries = shared.begin(call);
            let mut got = Vec::with_capacity(items.len());
            while got.len() < items.len() {
                let (rest, buffers) = (&items[got.len()..], &buffers[got.len()..]);
                let batch = self.batch_of(buffers);
                let answer = match tries.connection(v1::GetIntoRequest::METHOD).await {
                    Ok(borrowed) if borrowed.may_register() => {
                        let (items, buffers) = (&rest[..batch], &buffers[..batch]);
                        let slots = slots.as_deref_mut().map(|slots| (slots, got.len()));
                        match self
                            .get_batch_into_registered(borrowed, (items, buffers), slots, lease, &tries, call)
                            .await
                        {
                            Err(e) if e.is_region_refused => {
                                self.get_through_socket(items, lease, &tries.rest(call), &mut RegionSink(buffers)).await
                            }
                            answer => answer,
                        }
                    }
                    Ok(borrowed) => {
                        // The bytes are sent over the connection, as in any get.
                        borrowed.give_back_unused();
                        get_through_stripes(self, rest, buffers, lease, &tries.rest(call)).await
                    }
                    Err(e) => Err(e),
                };
                match answer {
                    Ok(some) => got.extend(some),
                    Err(e) => {
                        let in_doubt = e.in_doubt;
                        if let Err(e) = tries.retry(e, Safety::Repeatable).await {
                            let reason = shared.miss(e)?;
                            let missed = |n| GetResult { in_doubt: in_doubt && n < batch, ..GetResult::miss(reason) };
                            got.extend((0..rest.len()).map(missed));
                        }
                    }
                }
            }
            let doubtful = got.iter().filter(|g| g.in_doubt).count();
            shared.counts.lock().doubtful_parts += doubtful as u64;
            Ok(got)
        })
    }

    /// Returns how many of these buffers fit into one call.
    fn batch_of(&self, buffers: &[MemorySlice]) -> usize {
        let max_runs = u64::from(self.client.hello().limits.max_runs);
        let mut runs = 0;
        let fit = buffers.iter().take(self.batch()).take_while(|p| {
            runs += p.run_count();
            runs <= max_runs
        });
        fit.count().max(1)
    }

    /// `slots` comes with the index that the first item has there.
    async fn get_batch_into_registered(
        &self,
        borrowed: PooledConnection<'_>,
        (items, buffers): (&[GetItem], &[MemorySlice]),
        slots: Option<(&mut BorrowedSlots, usize)>,
        lease: Option<LeaseId>,
        tries: &Tries<'_>,
        call: &Call,
    ) -> Result<Vec<GetResult>> {
        let left = tries.left(v1::GetIntoRequest::METHOD)?;
        let get = v1::GetRequest {
            ctx: Some(call.to_proto(left)),
            handle: self.wire_handle(),
            items: items.iter().map(GetItem::to_proto).collect(),
            lease_id: convert::lease_to_proto(lease),
            ..Default::default()
        };
        let loan_files = slots.as_ref().map(|(slots, _)| slots.files()).unwrap_or_default();
        let request =
            |into, cancel_flag| v1::GetIntoRequest { get: Some(get), into, want_sums: false, cancel_flag, loan_files };
        let reply = self.client.call_with_memory(borrowed, buffers.iter(), left, request).await;
        // Another attempt must not use the same memory.
        let (reply, socket) = reply.map_err(|e| if e.in_doubt || e.is_timeout() { e.not_retryable() } else { e })?;
        if reply.items.len() != items.len() {
            return Err(Error::protocol("the answer to get_into has another number of items than the request"));
        }
        let read = |(n, (reply, item)): (usize, (v1::GetReply, &GetItem))| match reply.item as usize == n {
            true => GetResult::from_proto(&reply, item),
            false => Err(Error::protocol("the items in the answer to get_into are out of order")),
        };
        let got: Vec<_> = reply.items.into_iter().zip(items).enumerate().map(read).collect::<Result<_>>()?;
        if let (Some(loan), Some((slots, first))) = (reply.loan, slots) {
            slots.add(&loan, socket, first, |item| Some(got.get(item)?.len as u64))?;
        }
        Ok(got)
    }

    /// Stores blocks in a single call, if the server can copy the bytes itself.
    pub(super) async fn put_step_from_registered<D: PutData>(
        &self,
        state: &mut PutCall<'_, D>,
        asked: Range<usize>,
        borrowed: PooledConnection<'_>,
        buffers: &[&MemorySlice],
    ) -> Result<(usize, Vec<PartOutcome>)> {
        let left = state.tries.left(v1::PutFromRequest::METHOD)?;
        let reserve = Some(self.reserve_request(state.put, &asked, state.call.to_proto(left)));
        let request = |from, cancel_flag| v1::PutFromRequest { reserve, from, sums: Vec::new(), cancel_flag };
        let (reply, _) = self.client.call_with_memory(borrowed, buffers.iter().copied(), left, request).await?;
        let reserved = reply.reserve.ok_or_else(|| Error::protocol("the answer to put_from has no reserve"))?;
        self.decide_next_put(&reserved);
        state.held.1.lease_ids.extend((reserved.lease_id != 0).then_some(reserved.lease_id));
        let (granted, mut outcomes, slots) = read_reserve(&state.put.blocks[asked], reserved)?;
        read_commit(&slots, reply.commit.unwrap_or_default(), &mut outcomes)?;
        Ok((granted, outcomes))
    }

    /// Looks up one prefix, leases its cached blocks, and returns their addresses in the memory of the server. `parts`
    /// is empty if this client cannot map that memory. [`Client::route`] has the reason.
    ///
    /// # Errors
    /// See [`Self::lookup`].
    pub async fn lookup_mapped(&self, query: &LookupQuery, call: &Call) -> Result<MappedPrefix> {
        let shared = &self.client.shared;
        let mut tries = shared.begin(call);
        let mut releases = carried_releases(&shared.pool, std::slice::from_ref(query));
        let mut settle = || releases.take().into_iter().for_each(PendingRelease::settle);
        loop {
            let answer = match tries.connection(v1::LookupRequest::METHOD).await {
                Ok(borrowed) if borrowed.may_map() && query.lease.is_some() => {
                    self.lookup_mapped_once(borrowed, query, &tries, call).await
                }
                Ok(borrowed) => {
                    borrowed.give_back_unused();
                    settle();
                    let found = self.lookup(query, &tries.rest(call)).await?;
                    return Ok(MappedPrefix { found, parts: Vec::new() });
                }
                Err(e) => Err(e),
            };
            let error = match answer {
                // As in `lookup`: the caller computes the prompt instead of waiting.
                Err(e) if e.is_throttled() => return Err(e),
                Err(e) => e,
                Ok(mapped) => {
                    settle();
                    return Ok(mapped);
                }
            };
            if let Err(e) = tries.retry(error, Safety::Repeatable).await {
                let reason = shared.miss(e)?;
                return Ok(MappedPrefix { found: CachedPrefix::miss(query.status_count(), reason), parts: Vec::new() });
            }
        }
    }

    async fn lookup_mapped_once(
        &self,
        mut borrowed: PooledConnection<'_>,
        query: &LookupQuery,
        tries: &Tries<'_>,
        call: &Call,
    ) -> Result<MappedPrefix> {
        const METHOD: &str = v1::LookupRequest::METHOD;
        let shared = &self.client.shared;
        let left = tries.left(METHOD)?;
        let query_with_map = v1::LookupQuery { map: true, ..self.query_to_proto(query, call) };
        let request = v1::LookupRequest { ctx: Some(call.to_proto(left)), queries: vec![query_with_map] };
        let mut has_lease = false;
        let asking = async {
            let mut reply = v1::LookupRequest::unpack(borrowed.conn().call(METHOD, request.pack()).await?)?;
            let mut result = reply.results.pop().ok_or_else(|| Error::protocol("the answer to a lookup is empty"))?;
            has_lease = result.lease.is_some();
            let mapped = result.mapped.take().unwrap_or_default();
            let found = CachedPrefix::from_proto(result, query, &shared.hello())?;
            let parts = shared.files.read(borrowed.conn(), &mapped, PageTable::Filled).await?;
            Ok(MappedPrefix { found, parts })
        };
        match bounded(METHOD, left, asking).await {
            // Closing the connection ends the lease.
            Err(error) if has_lease && !error.is_unreachable() => Err(error),
            answer => shared.block_answered(borrowed, answer),
        }
    }
}

impl Client {
    /// Makes a call that names memory. If it fails, [`Error::in_doubt`] says whether the server may still use the
    /// memory, and [`Error::is_region_refused`] whether the bytes must be sent instead. `request` gets the memory and the cancel flag in the form of the protocol.
    /// The reply comes with the descriptor that has travelled beside it.
    pub(crate) async fn call_with_memory<'p, Req: BlockRequest>(
        &self,
        mut borrowed: PooledConnection<'_>,
        buffers: impl Iterator<Item = &'p MemorySlice> + Clone,
        left: Duration,
        request: impl FnOnce(Vec<v1::Scatter>, Option<v1::CancelFlag>) -> Req,
    ) -> Result<(Req::Reply, Option<OwnedFd>)> {
        let shared = &self.shared;
        let began = Instant::now();
        let flag = match shared.cancel_flags.take(borrowed.conn().server.clone()) {
            Ok(flag) => flag,
            Err(e) => return Err(self.not_registered(borrowed, e.in_registration())),
        };
        // Registers the regions that the server does not have yet.
        let naming = async {
            // The flags come first: if other regions used up the limit before them, no call could use any.
            let cancel_flag = match &flag {
                Some(flag) => Some(v1::CancelFlag {
                    region_id: flag.region.id(borrowed.conn()).await?,
                    offset: flag.offset as u64,
                }),
                None => None,
            };
            let mut named = Vec::with_capacity(buffers.size_hint().0);
            for buffer in buffers.clone() {
                named.push(buffer.to_proto(borrowed.conn()).await?);
            }
            Ok((named, cancel_flag))
        };
        let (named, cancel_flag) = match bounded(Req::METHOD, left, naming).await {
            Ok(named) => named,
            Err(e) => {
                // The server has not seen the flag, so the next call can use it.
                flag.into_iter().for_each(CallCancelFlag::answered);
                return Err(self.not_registered(borrowed, e));
            }
        };
        let request = request(named, cancel_flag).pack();
        let left = left.saturating_sub(began.elapsed());
        let answer = bounded(Req::METHOD, left, borrowed.conn().call(Req::METHOD, request)).await;
        let descriptor = borrowed.conn().frames().take_descriptor();
        let reuses_ids = borrowed.conn().reuses_region_ids();
        let is_lost = answer.as_ref().is_err_and(Error::is_unreachable);
        match shared.block_answered(borrowed, answer) {
            Err(mut e) if is_lost => {
                e.in_doubt = match flag {
                    // Without a cancel flag, the state of the copy is unknown.
                    None => true,
                    Some(flag) => !flag.revoke() && !self.settle(COPY_END_WAIT).await,
                };
                Err(e)
            }
            mut answer => {
                if let Err(error) = &mut answer
                    && let Some(id) = error.expired_region()
                {
                    // A second registration of the other regions would count for the limits, so they keep their ids if that is safe.
                    let only = (!reuses_ids).then_some(id);
                    let named = buffers.flat_map(MemorySlice::regions);
                    named.for_each(|region| region.forget(shared.config.instance, only));
                    flag.iter().for_each(|flag| flag.region.forget(shared.config.instance, only));
                    error.is_region_forgotten = true;
                }
                flag.into_iter().for_each(CallCancelFlag::answered);
                Ok((Req::unpack(answer?)?, descriptor))
            }
        }
    }

    /// Gives back or closes the connection of a failed registration, and warns of the first refusal.
    fn not_registered(&self, borrowed: PooledConnection<'_>, error: Error) -> Error {
        if !error.is_region_refused {
            let _ = self.shared.block_answered(borrowed, Err::<(), _>(error.clone()));
            return error;
        }
        borrowed.give_back_unused();
        if !self.shared.warned_of_refused_region.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, "memory cannot be registered with the server, so its blocks go through the socket, which is slower");
        }
        error
    }

    /// Ends a lease without waiting for the answer. If the request cannot be sent, it is repeated in the background.
    pub async fn post_release(&self, lease: LeaseId, call: &Call) {
        self.post(v1::ReleaseRequest { lease_ids: vec![lease.0], ..Default::default() }, call).await;
    }

    pub(crate) async fn post(&self, request: v1::ReleaseRequest, call: &Call) {
        let pending = self.shared.pool.pending(&request);
        let connecting = bounded(v1::ReleaseRequest::METHOD, self.shared.within(call), self.shared.connection());
        let Ok(mut borrowed) = connecting.await else { return };
        let ctx = Some(call.to_proto(self.shared.config.liveness_timeout));
        if borrowed.conn().post(v1::ReleaseRequest { ctx, ..request }, pending).await.is_ok() {
            borrowed.give_back_unused();
        }
    }

    /// Makes an empty call and returns its duration.
    ///
    /// # Errors
    /// `unreachable` if the server does not answer.
    pub async fn ping(&self) -> Result<Duration> {
        let shared = &self.shared;
        let mut borrowed = shared.connection().await?;
        let began = Instant::now();
        let beat = Message::Heartbeat(v1::Heartbeat {});
        let answer = borrowed.conn().call("ping", beat).await;
        let took = began.elapsed();
        shared.block_answered(borrowed, answer).map(|_| took)
    }

    /// Waits until no memory of an abandoned call is in doubt, or until the time is over. Returns whether none is.
    pub async fn settle(&self, within: Duration) -> bool {
        let until = Instant::now() + within;
        loop {
            if self.shared.cancel_flags.settle() == 0 {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(SETTLE_POLL.min(within)).await;
        }
    }

    /// Registers a region before its first use, so that the first call is faster. Returns `false` if the transport does
    /// not support regions, or the region cannot be shared or is refused. For memory on a GPU, registers the host memory through which its blocks pass,
    /// starts to pin the server's memory, and connects to the tier `gpu`.
    ///
    /// # Errors
    /// `unreachable` if the server does not answer.
    pub async fn register(&self, region: &Region) -> Result<bool> {
        let shared = &self.shared;
        let staged = region.device();
        let region = staged.map_or(region, |staged| staged.host_memory());
        let mut borrowed = shared.connection().await?;
        let registered = if region.is_shared() && borrowed.may_register() {
            match region.id(borrowed.conn()).await {
                Ok(_) => shared.block_answered(borrowed, Ok(true))?,
                Err(e) => match self.not_registered(borrowed, e) {
                    e if e.is_region_refused => false,
                    e => return Err(e),
                },
            }
        } else {
            borrowed.give_back_unused();
            false
        };
        staged.into_iter().for_each(|staged| link(self, staged).lacks_file.notify_one());
        if let (Some(staged), Some(server)) = (staged, shared.socket())
            && let Some(tier) = staged.tier(&server, &shared.hello().tenant)
        {
            tier.connect().await;
        }
        Ok(registered)
    }

    /// Removes a region from the server. Returns when no call uses the region any more.
    ///
    /// # Errors
    /// The server is unreachable. It removes the region together with the instance of this client.
    pub async fn unregister(&self, region: &Region, call: &Call) -> Result<()> {
        let shared = &self.shared;
        let instance = shared.config.instance;
        let Some(region_id) = region.registered_id(instance, self.server_epoch()) else { return Ok(()) };
        region.forget(instance, None);
        match shared.call(call, |_| v1::UnregisterRegionRequest { region_id }).await {
            Err(error) if error.expired_region().is_none() => Err(error),
            _ => Ok(()),
        }
    }
}

//! Moves the bytes of gets and puts. The fastest way depends on who can access the caller's memory, so each kind has its own route,
//! and this file chooses among them:
//!
//! | route | memory | who copies | functions |
//! |---|---|---|---|
//! | `registered` | shared with the server | the server, or its disk | `get_into_registered`, `put_from_registered` |
//! | `heap` | private to the process, on the server's host | threads of the SDK | `get_into_heap`, `put_from_heap` |
//! | `gpu` | on a GPU | the GPU | `get_into_gpu`, `put_from_gpu` |
//! | `socket` | any host memory, if no other route works | the kernel | `get_through_socket`, `put_step_through_socket` |
//!
//! `heap` and `gpu` access the server's slots directly where they may, and otherwise pass the blocks through registered memory
//! (`staging`). Every put uses the messages in `reserve`, and collects its results in `progress`.

mod gpu;
mod heap;
pub(crate) mod pinning;
mod progress;
pub(crate) mod registered;
mod reserve;
mod socket;
mod staging;

use std::ops::Range;

use futures_util::future::BoxFuture;
use kvkeep_core::ids::LeaseId;
use kvkeep_proto::v1;

use self::progress::{PutCall, PutProgress};
use self::reserve::ReleasedAtEnd;
use crate::call::Call;
use crate::error::Result;
use crate::get::check_buffer_count;
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, Put, PutData};
use crate::region::MemorySlice;

impl Namespace {
    /// Reads parts into regions, one slice per item.
    ///
    /// On the Unix socket, the server copies each part straight into its slice, or the disk writes it there. Into memory that
    /// [cannot be shared](crate::Region::from_raw_parts), threads of the client copy the parts. On other transports, and for a region that
    /// is refused, the client reads the bytes from the socket. If a slice is too small, its part is a miss with the reason `layout`. If the server is unreachable, all parts
    /// are misses, unless [`crate::OnUnreachable::Errors`] is configured. If the memory is on a GPU, all slices must be on the same one, and
    /// [`Call::order`] says when the GPU copies the parts.
    ///
    /// # Errors
    /// The call is invalid, or the server is unreachable and errors are configured.
    pub async fn get_into_region(
        &self,
        items: &[GetItem],
        buffers: &[MemorySlice],
        lease: Option<LeaseId>,
        call: &Call,
    ) -> Result<Vec<GetResult>> {
        check_buffer_count(items.len(), buffers.len())?;
        if buffers.iter().any(MemorySlice::is_on_device) {
            self.get_into_gpu(items, buffers, lease, call).await
        } else if buffers.iter().all(MemorySlice::is_shared) {
            self.get_into_registered(items, buffers, lease, call, None).await
        } else {
            self.get_into_heap(items, buffers, lease, call).await
        }
    }

    /// Stores blocks from regions. On the Unix socket, the server copies the bytes in a single call. On other
    /// transports, the client sends them as in [`Self::put`]. If the memory is on a GPU, all
    /// slices must be on the same one, and [`Call::order`] says when the GPU copies the blocks.
    ///
    /// # Errors
    /// See [`Self::put`].
    pub async fn put_from(&self, put: &Put<MemorySlice>, call: &Call) -> Result<Vec<PartOutcome>> {
        if put.parts().any(|part| part.data.is_on_device()) {
            self.put_from_gpu(put, call).await
        } else if put.parts().all(|part| part.data.is_shared()) {
            self.put_from_registered(put, call).await
        } else {
            self.put_from_heap(put, call).await
        }
    }

    fn put_from_registered<'a>(
        &'a self,
        put: &'a Put<MemorySlice>,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<Vec<PartOutcome>>> {
        Box::pin(self.put_in_steps(put, call))
    }

    /// Stores blocks from host memory. The server may grant only some of them at a time, so each step asks for those that remain.
    pub(crate) async fn put_in_steps<D: PutData + Clone + 'static>(
        &self,
        put: &Put<D>,
        call: &Call,
    ) -> Result<Vec<PartOutcome>> {
        let shared = &self.client.shared;
        let held = ReleasedAtEnd(&self.client, v1::ReleaseRequest::default());
        let mut state = PutCall { namespace: self, put, call, tries: shared.begin(call), held };
        let mut progress = PutProgress::of(put);
        while !progress.is_done() {
            let asked = progress.next_step(put, &shared.hello());
            let step = self.put_step(&mut state, asked).await;
            progress.record_step(step, &mut state.tries).await?;
        }
        let held = std::mem::take(&mut state.held.1);
        if held != v1::ReleaseRequest::default() {
            self.client.post(held, &state.tries.rest(call)).await;
        }
        Ok(progress.outcomes)
    }

    /// Stores as many of the blocks in `asked` as the server grants, by the route `registered` if it can read their memory, and
    /// otherwise by `socket`. Returns their number and results.
    async fn put_step<D: PutData + Clone + 'static>(
        &self,
        state: &mut PutCall<'_, D>,
        asked: Range<usize>,
    ) -> Result<(usize, Vec<PartOutcome>)> {
        let blocks = &state.put.blocks[asked.clone()];
        let buffers: Option<Vec<_>> = blocks.iter().flat_map(|p| &p.parts).map(|p| p.data.shared_slice()).collect();
        if let Some(buffers) = buffers.filter(|buffers| !buffers.is_empty()) {
            let borrowed = state.tries.connection("put").await?;
            if borrowed.may_register() {
                match self.put_step_from_registered(state, asked.clone(), borrowed, &buffers).await {
                    Err(e) if e.is_region_refused => {}
                    stored => return stored,
                }
            } else {
                borrowed.give_back_unused();
            }
        }
        state.put_step_through_socket(asked).await
    }
}

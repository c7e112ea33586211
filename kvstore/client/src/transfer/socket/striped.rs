//! A get into regions whose bytes arrive on the client's connections, over TCP on several of them.

use std::ops::Range;
use std::time::Instant;

use futures_util::FutureExt as _;
use kvkeep_core::ids::LeaseId;

use super::sink::RegionSink;
use crate::call::Call;
use crate::error::Result;
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
use crate::region::MemorySlice;
use crate::stripes::Stripes;

pub(crate) async fn get_through_stripes(
    namespace: &Namespace,
    items: &[GetItem],
    buffers: &[MemorySlice],
    lease: Option<LeaseId>,
    call: &Call,
) -> Result<Vec<GetResult>> {
    let shared = &namespace.client.shared;
    let Some(stripes) = Stripes::of(shared, buffers.iter().map(MemorySlice::len)) else {
        return namespace.get_through_socket(items, lease, call, &mut RegionSink(buffers)).await;
    };
    let until = Instant::now() + shared.within(call);
    let fetch = |range: Range<usize>| {
        let call = call.clone().within(until.saturating_duration_since(Instant::now()));
        async move {
            namespace.get_through_socket(&items[range.clone()], lease, &call, &mut RegionSink(&buffers[range])).await
        }
        .boxed()
    };
    let mut got = Vec::with_capacity(items.len());
    for (result, range) in stripes.run(until, &fetch).await.into_iter().zip(&stripes.ranges) {
        match result {
            Ok(some) => got.extend(some),
            Err(error) => got.resize(range.end, GetResult::miss(shared.miss(error)?)),
        }
    }
    Ok(got)
}

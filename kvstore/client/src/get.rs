//! `get` reads parts into new buffers or into memory of the caller.

pub mod item;

use bytes::BytesMut;
use kvkeep_core::ids::LeaseId;

use self::item::{GetItem, GetResult};
use crate::call::Call;
use crate::error::{Error, Result};
use crate::namespace::Namespace;

impl Namespace {
    /// Reads parts. Returns one result per item, in the same order. Parts that are missing, late or damaged are misses
    /// with a reason, and not errors.
    ///
    /// - At the deadline, the remaining parts are misses with the reason `late`.
    /// - If the server becomes unreachable after the first parts, the remaining ones are misses with the reason
    ///   `unreachable`.
    /// - If it is unreachable from the start, all parts are misses, or the call fails if
    ///   [`crate::OnUnreachable::Errors`] is configured.
    ///
    /// Other errors mean that the call is invalid.
    pub async fn get(&self, items: &[GetItem], lease: Option<LeaseId>, call: &Call) -> Result<Vec<GetResult>> {
        let mut sink = vec![BytesMut::new(); items.len()];
        let mut parts = self.get_through_socket(items, lease, call, &mut sink).await?;
        for (n, part) in parts.iter_mut().enumerate().filter(|(_, part)| part.is_hit()) {
            part.data = std::mem::take(&mut sink[n]).freeze();
        }
        Ok(parts)
    }

    /// Reads parts into buffers of the caller, one per item. If a buffer is too small, its part is a miss with the
    /// reason `layout`. Otherwise it works like [`Self::get`].
    pub async fn get_into(
        &self,
        items: &[GetItem],
        mut buffers: &mut [&mut [u8]],
        lease: Option<LeaseId>,
        call: &Call,
    ) -> Result<Vec<GetResult>> {
        check_buffer_count(items.len(), buffers.len())?;
        self.get_through_socket(items, lease, call, &mut buffers).await
    }
}

/// Checks that there is one buffer per item.
pub(crate) fn check_buffer_count(items: usize, buffers: usize) -> Result<()> {
    if items == buffers {
        return Ok(());
    }
    Err(Error::invalid("a get needs one buffer per item").with("items", items).with("buffers", buffers))
}

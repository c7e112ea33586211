//! Limits the space of durable parts, which nothing can evict.
//!
//! KV cache can be computed again, whereas token ids cannot. Durable KV cache therefore leaves the last twentieth of the tier, of a
//! quota, and of what the quotas leave to other tenants. Cached blocks use that reserve until token ids need it.

use std::collections::HashMap;
use std::sync::Arc;

use kvkeep_core::directory::Level;
use kvkeep_core::{Error, ErrorKind, Result, TenantId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::NO_ROOM_RETRY;
use super::quotas::{QuotaAccounts, fits, quota_error};
use super::storage::Storage;
use super::usage::RefusedBytes;

/// The reserve for token ids is one of this many equal shares.
const RESERVE_SHARE: u64 = 20;

fn without_reserve(bytes: u64) -> u64 {
    bytes - bytes / RESERVE_SHARE
}

/// Space for a part that is becoming durable. Drop it when the directory counts the part.
pub(super) struct DurableGrant<'a> {
    space: &'a DurableSpace,
    quota: Option<TenantId>,
    bytes: u64,
}

impl Drop for DurableGrant<'_> {
    fn drop(&mut self) {
        *self.space.granted.lock().entry(self.quota).or_default() -= self.bytes;
        self.space.ended.notify_waiters();
    }
}

/// Decides whether a part may become durable.
pub(super) struct DurableSpace {
    storage: Arc<Storage>,
    quotas: Arc<QuotaAccounts>,
    /// Bytes of the running grants of each tenant with a quota. `None`: of all other tenants.
    granted: Mutex<HashMap<Option<TenantId>, u64>>,
    ended: Notify,
    /// The last durable KV cache, if the tier had no room for it.
    refused: RefusedBytes,
}

impl DurableSpace {
    pub(super) fn new(storage: &Arc<Storage>, quotas: &Arc<QuotaAccounts>) -> Self {
        let (granted, ended, refused) = Default::default();
        Self { storage: Arc::clone(storage), quotas: Arc::clone(quotas), granted, ended, refused }
    }

    /// Grants space to a part. If the answer depends on running writes, it waits for them.
    ///
    /// # Errors
    /// `Full`; `TooLarge` if the quota is smaller than the part.
    pub(super) async fn grant(&self, tenant: TenantId, len: u32, is_token_ids: bool) -> Result<DurableGrant<'_>> {
        let quota = self.quotas.quota(tenant, Level::Lower).map(|_| tenant);
        let bytes = u64::from(len);
        loop {
            let mut ended = std::pin::pin!(self.ended.notified());
            ended.as_mut().enable();
            {
                let mut granted = self.granted.lock();
                let in_share = self.left_in_share(tenant, quota.is_some(), len, is_token_ids)?;
                let in_tier = if is_token_ids { u64::MAX } else { self.left_in_tier(bytes)? };
                if granted.get(&quota).is_none_or(|own| *own <= in_share) && granted.values().sum::<u64>() <= in_tier {
                    *granted.entry(quota).or_default() += bytes;
                    return Ok(DurableGrant { space: self, quota, bytes });
                }
            }
            ended.await;
        }
    }

    /// Returns what a part would leave of its tenant's share.
    fn left_in_share(&self, tenant: TenantId, has_quota: bool, len: u32, is_token_ids: bool) -> Result<u64> {
        let Some((used, share)) = self.quotas.durable_share(tenant) else { return Ok(u64::MAX) };
        let limit = if is_token_ids { share } else { without_reserve(share) };
        if let Some(left) = limit.checked_sub(used + u64::from(len)) {
            return Ok(left);
        }
        let message = if has_quota {
            fits(len, share)?;
            "durable blocks fill the tenant's quota on NVMe, of which 5 % are only for token ids: remove some, use persistent \
             sessions, or raise the quota (kvkeep tenant set-quota)"
        } else {
            "durable blocks of the tenants without a quota fill the part of NVMe that the quotas of others leave: remove some, use \
             persistent sessions, or change the quotas (kvkeep tenant set-quota)"
        };
        self.quotas.note_refused(tenant);
        Err(quota_error(ErrorKind::Full, message, used, share))
    }

    /// Whether the tier still has no room for the last durable KV cache that it has refused.
    pub(super) fn is_full(&self) -> bool {
        let refused = self.refused.get();
        refused > 0 && self.room_in_tier() < refused
    }

    /// Bytes of the tier that further durable KV cache may take.
    fn room_in_tier(&self) -> u64 {
        self.in_tier().map_or(u64::MAX, |(taken, limit)| limit.saturating_sub(taken))
    }

    /// Returns the bytes of the tier that durable parts take, and their limit. `None`: there is no working tier.
    pub(super) fn in_tier(&self) -> Option<(u64, u64)> {
        let durable_bytes = self.storage.directory.lock().totals().durable_bytes;
        // After a failure of the device, the write has the better error.
        let nvme = self.storage.nvme.as_ref().map(|nvme| nvme.usage()).filter(|usage| !usage.poisoned)?;
        // The index does not count durable parts separately, so they are assumed to compress like all parts. That becomes exact as they
        // fill the tier.
        let part_bytes: u64 = nvme.codecs.iter().map(|codec| codec.part_bytes).sum();
        let share = durable_bytes as f64 / part_bytes.max(1) as f64;
        let taken = ((nvme.payload_bytes + nvme.overhead_bytes) as f64 * share) as u64;
        Some((taken, without_reserve(nvme.used_bytes + nvme.leaving_bytes + nvme.free_bytes + nvme.growable_bytes)))
    }

    /// Returns what durable KV cache would leave of the tier.
    fn left_in_tier(&self, bytes: u64) -> Result<u64> {
        let left = self.room_in_tier().checked_sub(bytes);
        self.refused.set(if left.is_some() { 0 } else { bytes });
        let message = "no room on NVMe: durable blocks may fill 95 % of nvme.bytes, or of what the file system has beyond \
                       nvme.keep_free_bytes, and the rest is for token ids. Use persistent sessions, or see `kvkeep status`";
        left.ok_or_else(|| Error::new(ErrorKind::Full, message).with("bytes", bytes).retry_after(NO_ROOM_RETRY))
    }
}

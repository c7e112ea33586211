//! Limits the memory of gRPC replies that their clients have not received yet. A client that never reads keeps its replies in the memory
//! of the server, because only the end of its connection ends them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use kvkeep_core::{Error, ErrorKind, Result, TenantId};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::http;

/// Clients that were refused because of others can retry after this time.
const RETRY_SOON: Duration = Duration::from_secs(1);
/// Most bytes of all replies together.
const MAX_BYTES: u64 = 128 << 20;

/// The bytes of the unsent replies of each tenant.
#[derive(Debug, Default)]
pub struct UnsentReplies(Mutex<HashMap<TenantId, u64>>);

#[derive(Debug)]
struct Charged {
    replies: Arc<UnsentReplies>,
    tenant: TenantId,
    bytes: u64,
}

/// The bytes of one reply. They count until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct ReplyCharge {
    _charged: Arc<Charged>,
}

impl Drop for Charged {
    fn drop(&mut self) {
        let mut of_tenant = self.replies.0.lock();
        let left = of_tenant.get(&self.tenant).map_or(0, |bytes| bytes - self.bytes);
        match left {
            0 => of_tenant.remove(&self.tenant),
            _ => of_tenant.insert(self.tenant, left),
        };
    }
}

impl UnsentReplies {
    /// The bytes of all unsent replies.
    pub fn bytes(&self) -> u64 {
        self.0.lock().values().sum()
    }

    /// Counts a reply to a client of this tenant.
    ///
    /// # Errors
    /// `Throttled` if too many are waiting.
    pub fn charge(self: &Arc<Self>, tenant: TenantId, bytes: usize) -> Result<ReplyCharge> {
        let bytes = bytes as u64;
        let mut of_tenant = self.0.lock();
        let (all, own) = (of_tenant.values().sum::<u64>(), of_tenant.get(&tenant).copied().unwrap_or(0));
        if all + bytes > MAX_BYTES || own + bytes > TenantId::max_share(MAX_BYTES) {
            let message = "too many replies wait for clients that do not read them";
            return Err(Error::new(ErrorKind::Throttled, message).with("max_bytes", MAX_BYTES).retry_after(RETRY_SOON));
        }
        of_tenant.insert(tenant, own + bytes);
        Ok(ReplyCharge { _charged: Arc::new(Charged { replies: Arc::clone(self), tenant, bytes }) })
    }
}

/// Moves the charge of a reply to its body, which exists until the client has received it.
pub fn charge_body(mut response: http::Response<Body>) -> http::Response<Body> {
    match response.extensions_mut().remove::<ReplyCharge>() {
        None => response,
        Some(charge) => response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _held = &charge;
                frame
            }))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_that_does_not_read_leaves_memory_to_others() {
        let replies = Arc::new(UnsentReplies::default());
        let charge = |tenant| replies.charge(TenantId(tenant), 1 << 20);
        let one: Vec<_> = std::iter::from_fn(|| charge(1).ok()).collect();
        let other: Vec<_> = std::iter::from_fn(|| charge(2).ok()).collect();
        assert_eq!((one.len(), other.len(), replies.bytes()), (96, 32, MAX_BYTES));
        drop((one, other));
        assert_eq!(replies.bytes(), 0);
        assert!(charge(1).is_ok());
    }
}

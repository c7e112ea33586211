//! The recent calls of requests. `explain` returns them for a request id, to show why a request was slow.

use std::collections::VecDeque;

use kvkeep_core::{Handle, Key, MissReason, RequestId, TenantId};
use parking_lot::Mutex;

/// Maximum number of calls in the log, about 200 bytes each. The oldest are dropped first. Requests without an id are not in
/// it.
pub const MAX_CALLS: usize = 16_384;
/// Maximum number of calls in one reply.
const MAX_ANSWER: usize = 256;
/// The `method` of an entry that is an engine's report instead of a call: it has computed `keys` stored blocks rather than wait for NVMe.
pub const COMPUTED_AT_BUSY_DISK: &str = "disk_busy";

/// One call, with its first miss if it did not find everything.
#[derive(Clone, Debug)]
pub struct LoggedCall {
    /// Tenant of the request.
    pub tenant: TenantId,
    /// Id of the request.
    pub request: RequestId,
    /// The method: `lookup`, `get` or [`COMPUTED_AT_BUSY_DISK`].
    pub method: &'static str,
    /// Namespace and weights version.
    pub handle: Handle,
    /// Number of keys in the call.
    pub keys: u32,
    /// Number of hits. For a lookup, those before the first miss.
    pub hits: u32,
    /// Key and reason of the first miss.
    pub miss: Option<(Key, MissReason)>,
    /// Time of the call, by the wall clock of this node.
    pub unix_ms: u64,
}

/// The log.
#[derive(Default)]
pub struct RequestLog(Mutex<VecDeque<LoggedCall>>);

impl RequestLog {
    /// Adds a call.
    pub fn log(&self, call: LoggedCall) {
        if call.request.as_bytes().is_empty() {
            return;
        }
        let mut ring = self.0.lock();
        let oldest = if ring.len() == MAX_CALLS { ring.pop_front() } else { None };
        ring.push_back(call);
        drop(ring); // before the oldest call, so that its memory is freed without the lock
        drop(oldest);
    }

    /// Returns the calls of a request. The newest is the last one. `request` can be the id that the HTTP API of the engine
    /// returned.
    pub fn of(&self, tenant: TenantId, request: &RequestId) -> Vec<LoggedCall> {
        let ring = self.0.lock();
        let is_of =
            |call: &&LoggedCall| call.tenant == tenant && belongs_to(call.request.as_bytes(), request.as_bytes());
        let mut found: Vec<_> = ring.iter().rev().filter(is_of).take(MAX_ANSWER).cloned().collect();
        found.reverse();
        found
    }
}

/// Whether an engine made this id from the one that its HTTP API returned. vLLM returns `cmpl-7f3a` and computes
/// `cmpl-7f3a-0-1c9e44d2`: the number of the prompt, and random digits. If it computes several completions of a prompt, their
/// numbers come first: `1_cmpl-7f3a-0-1c9e44d2`.
fn belongs_to(id: &[u8], returned: &[u8]) -> bool {
    let digits = id.iter().take_while(|b| b.is_ascii_digit()).count();
    let without_number = if digits > 0 && id.get(digits) == Some(&b'_') { &id[digits + 1..] } else { id };
    let is_start =
        |id: &[u8]| id.strip_prefix(returned).is_some_and(|rest| matches!(rest.first(), None | Some(b'-' | b'_')));
    !returned.is_empty() && (is_start(id) || is_start(without_number))
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{NamespaceId, WeightsVersion};

    use super::*;

    fn miss(tenant: u32, request: &[u8], key: u8) -> LoggedCall {
        LoggedCall {
            tenant: TenantId(tenant),
            request: RequestId::new(request).unwrap(),
            method: "lookup",
            handle: Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) },
            keys: 2,
            hits: 1,
            miss: Some((Key::new(&[key]).unwrap(), MissReason::Evicted)),
            unix_ms: 0,
        }
    }

    #[test]
    fn a_request_has_its_own_misses_in_their_order_and_the_ring_is_bounded() {
        let requests = RequestLog::default();
        requests.log(miss(0, b"a", 1));
        requests.log(miss(0, b"", 2));
        requests.log(miss(1, b"a", 3));
        requests.log(miss(0, b"a", 4));
        let found = requests.of(TenantId(0), &RequestId::new(b"a").unwrap());
        let first_byte = |call: &LoggedCall| call.miss.as_ref().map(|(key, _)| key.as_bytes()[0]);
        assert_eq!(found.iter().filter_map(first_byte).collect::<Vec<_>>(), [1, 4]);
        assert!(requests.of(TenantId(0), &RequestId::default()).is_empty());
        (0..MAX_CALLS).for_each(|_| requests.log(miss(0, b"b", 5)));
        assert!(requests.of(TenantId(0), &RequestId::new(b"a").unwrap()).is_empty(), "the oldest are forgotten");
        assert_eq!(requests.of(TenantId(0), &RequestId::new(b"b").unwrap()).len(), MAX_ANSWER);
    }

    #[test]
    fn a_request_is_found_by_the_id_that_vllm_returned_to_the_user() {
        for id in ["cmpl-7f3a", "cmpl-7f3a-0-1c9e44d2", "1_cmpl-7f3a-0-1c9e44d2", "cmpl-7f3a_1-1c9e44d2"] {
            assert!(belongs_to(id.as_bytes(), b"cmpl-7f3a"), "{id}");
        }
        for id in ["cmpl-7f3ab-0-1c9e44d2", "cmpl-7f3", "x_cmpl-7f3a", "7_", ""] {
            assert!(!belongs_to(id.as_bytes(), b"cmpl-7f3a"), "{id}");
        }
    }
}

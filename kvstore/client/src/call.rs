//! Options that every call has.

use std::time::Duration;

use kvkeep_core::{Instant, RequestId, RequestInfo};
use kvkeep_proto::v1;

use crate::convert;
use crate::region::staging::DeviceOrder;

/// Options of a call. The default has no request id and uses the deadline of the client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Call {
    /// Id of the engine's request. Several calls can belong to one request. It also names the lease.
    pub request_id: RequestId,
    /// Deadline of the whole call, with all its requests and retries. The server has an upper limit for each request.
    ///
    /// `None` is the default of the client. Listings, prefetches, removals, and reads and changes of long sessions get that default
    /// once for each page or batch.
    pub deadline: Option<Duration>,
    /// Properties of the request for the eviction policy.
    pub info: RequestInfo,
    /// Clock of the eviction policy, for replays of traces. Servers ignore it unless they are configured for it.
    pub policy_clock: Option<Instant>,
    /// Label for accounting, such as the name of the conversation. It is not part of any key. `kvkeepctl status` lists the
    /// labels that load most.
    pub label: String,
    /// Time that the engine needs to compute a token of a prompt, in microseconds; 0: unknown. With it, the server can
    /// estimate how much time the cache saves. It remembers the last value for the loads of the namespace that have none.
    pub compute_us_per_token: u32,
    /// Lookups since the last call whose result came too late, so that their prompts were computed. The server counts them.
    pub late_lookups: u32,
    /// The trace of the engine's request, as in the HTTP header `traceparent` (W3C Trace Context); empty: none. Servers add
    /// spans to it if they send traces to a collector.
    pub traceparent: String,
    /// Place of the call in the work of a GPU, if its memory is there, see [`order`](crate::region::staging::StagedDevice::order). `None`: the copies start at once. If such
    /// a call is dropped, copies that have started continue.
    pub order: Option<DeviceOrder>,
}

impl Call {
    /// Returns the options for a call of this request.
    pub fn of(request_id: RequestId) -> Self {
        Self { request_id, ..Self::default() }
    }

    /// Sets the deadline.
    #[must_use]
    pub fn within(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Leaves the lookup or get out of the tokens that were looked up, found and loaded, and out of a recorded trace. This is for calls that
    /// save the engine no work, such as the lookup before a put. It replaces the label.
    #[must_use]
    pub fn uncounted(mut self) -> Self {
        convert::UNCOUNTED_LABEL.clone_into(&mut self.label);
        self
    }

    /// Leaves a lookup out of the hit rate until [`report_prompt`](crate::Namespace::report_prompt) says what became of its blocks. It
    /// replaces the label. Servers up to 0.4 count the lookup instead of the report.
    #[must_use]
    pub fn reported(mut self) -> Self {
        "system/reported".clone_into(&mut self.label);
        self
    }

    pub(crate) fn to_proto(&self, left: Duration) -> v1::CallContext {
        convert::context_to_proto(&convert::Context {
            request_id: self.request_id.clone(),
            deadline: Some(left),
            info: self.info,
            policy_clock: self.policy_clock,
            label: self.label.clone(),
            compute_us_per_token: self.compute_us_per_token,
            late_lookups: self.late_lookups,
            traceparent: self.traceparent.clone(),
        })
    }
}

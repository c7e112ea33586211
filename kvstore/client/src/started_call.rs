//! One deadline for a call that takes several requests.

use std::time::{Duration, Instant};

use crate::call::Call;

/// A call whose time is running. Each of its steps gets [`Self::rest`] as its options.
#[derive(Clone, Copy)]
pub(crate) struct StartedCall<'a> {
    call: &'a Call,
    began: Instant,
    /// `None`: each step has the client's default deadline.
    limit: Option<Duration>,
}

impl<'a> StartedCall<'a> {
    /// Starts a call whose size has no bound, such as a listing. No default suits every size, so unless the caller has named a deadline,
    /// each step gets the default.
    pub(crate) fn new(call: &'a Call) -> Self {
        Self { call, began: Instant::now(), limit: call.deadline }
    }

    /// Starts a call that must end within `default` unless it names a deadline.
    pub(crate) fn with_default(call: &'a Call, default: Duration) -> Self {
        Self { limit: call.deadline.or(Some(default)), ..Self::new(call) }
    }

    /// Returns the options for the next step, with the time that is left.
    pub(crate) fn rest(&self) -> Call {
        Call { deadline: self.limit.map(|limit| limit.saturating_sub(self.began.elapsed())), ..self.call.clone() }
    }
}

//! Tracks which of the driver's faster ways to copy are in use.
//!
//! A driver may lack or refuse strided and batched copies, so each can be turned off in favour of plain copies.

use std::sync::atomic::{AtomicBool, Ordering};

use kvkeep_core::{Error, ErrorKind, Result};

/// Names calls that are not even tried, because no trial survives one that crashes or hangs.
const AVOID_VARIABLE: &str = "KVKEEP_CUDA_AVOID";

/// A call that replaces many plain copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FastCall {
    Batch,
    Strided,
    Kernel,
}

impl FastCall {
    const ALL: [Self; 3] = [Self::Batch, Self::Strided, Self::Kernel];

    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Batch => "batch",
            Self::Strided => "strided",
            Self::Kernel => "kernel",
        }
    }
}

/// The state of each [`FastCall`] for one GPU.
#[derive(Debug, Default)]
pub(crate) struct FastCalls {
    is_off: [AtomicBool; FastCall::ALL.len()],
    was_refused: [AtomicBool; FastCall::ALL.len()],
}

impl FastCalls {
    pub(super) fn from_env() -> Result<Self> {
        let this = Self::default();
        let given = std::env::var_os(AVOID_VARIABLE).unwrap_or_default();
        for word in given.to_string_lossy().split([',', ' ']).filter(|word| !word.is_empty()) {
            let unknown = || {
                Error::new(ErrorKind::Config, "a variable names an unknown call: use batch, strided or kernel")
                    .with(AVOID_VARIABLE, word.escape_debug())
            };
            let call = FastCall::ALL.into_iter().find(|call| call.word().eq_ignore_ascii_case(word));
            this.turn_off(call.ok_or_else(unknown)?);
        }
        Ok(this)
    }

    pub(crate) fn is_on(&self, call: FastCall) -> bool {
        !self.is_off[call as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn turn_off(&self, call: FastCall) {
        self.is_off[call as usize].store(true, Ordering::Relaxed);
    }

    pub(crate) fn was_refused(&self, call: FastCall) -> bool {
        self.was_refused[call as usize].load(Ordering::Relaxed)
    }

    /// Returns whether the driver has accepted a call. A refusal can depend on the arguments, so the call stays on.
    ///
    /// # Errors
    /// `Unavailable` if the GPU has failed.
    pub(super) fn is_accepted(&self, call: FastCall, answer: Result<()>) -> Result<bool> {
        match answer {
            Err(error) if error.kind() != ErrorKind::Unavailable => {
                if !self.was_refused[call as usize].swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "a refused {} copy is repeated with plain copies, which is slower", call.word());
                }
                Ok(false)
            }
            answer => answer.map(|()| true),
        }
    }
}

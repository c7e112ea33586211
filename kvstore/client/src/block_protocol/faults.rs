//! Simulated failures of a server, for tests of programs that use this SDK.

use std::io;
use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};

/// A simulated failure of all calls of the block protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    /// No failure.
    #[default]
    None,
    /// Connections are refused, as if the server had ended.
    Refused,
    /// Calls are sent and get no answer, as if the server hung.
    Silent,
    /// Every part is a miss.
    Miss,
}

impl Fault {
    /// Applies the fault before a call is sent. `liveness_timeout` is the time to wait for a silent server.
    pub(crate) async fn apply(self, liveness_timeout: Duration) -> Result<()> {
        match self {
            Fault::None => Ok(()),
            Fault::Refused => Err(Error::new(ErrorKind::Unreachable, "the connection was refused (simulated)")),
            Fault::Silent => {
                tokio::time::sleep(liveness_timeout).await;
                let silent = Error::new(ErrorKind::Unreachable, "the server does not answer (simulated)");
                Err(silent.maybe_executed().caused_by(io::Error::from(io::ErrorKind::TimedOut)))
            }
            Fault::Miss => Err(Error::new(ErrorKind::Unreachable, "a miss (simulated)").not_retryable()),
        }
    }
}

//! The error type of this crate.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_proto::v1;

use crate::convert;

/// Message of [`Error::breaker_open`].
const BREAKER_OPEN: &str = "the server did not answer a moment ago: the call was not sent";

/// Message of [`Error::late`].
const LATE: &str = "the deadline passed before the server answered";
/// Message of [`Error::broken`].
const BROKEN: &str = "the connection to the server broke";

/// Kind of a failure. Misses and throttled parts are values, not errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// The server refused the call, or a check of this crate did.
    Refused(CoreKind),
    /// The connection needs a hello. The client sends one by itself. Callers see this error only if that failed
    /// repeatedly.
    HelloRequired,
    /// The server did not answer: it is not running or not reachable, or it ended during the call.
    Unreachable,
    /// The deadline of the call passed.
    Late,
    /// The caller cancelled the call.
    Cancelled,
    /// The server violated the protocol.
    Protocol,
    /// The server uses another major version of the protocol.
    Version,
}

impl ErrorKind {
    /// Returns the name that logs, JSON and the CLI use.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Refused(kind) => kind.word(),
            Self::HelloRequired => convert::HELLO_REQUIRED,
            Self::Unreachable => "unreachable",
            Self::Late => "late",
            Self::Cancelled => "cancelled",
            Self::Protocol => "protocol",
            Self::Version => "version",
        }
    }
}

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error with its kind, its fields, and the time after which a retry can help.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: Cow<'static, str>,
    retryable: bool,
    retry_after: Option<Duration>,
    /// Whether the server may have executed the call.
    may_have_run: bool,
    /// Whether the server may still write to the memory of the call.
    pub(crate) in_doubt: bool,
    /// Whether a region cannot be registered. Its bytes can still be sent over the connection.
    pub(crate) is_region_refused: bool,
    /// Whether the call has named a region that the server no longer has. Another attempt registers it again.
    pub(crate) is_region_forgotten: bool,
    context: Vec<(Cow<'static, str>, String)>,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        let retryable = matches!(kind, ErrorKind::HelloRequired | ErrorKind::Unreachable);
        Self {
            kind,
            message: message.into(),
            retryable,
            retry_after: None,
            may_have_run: false,
            in_doubt: false,
            is_region_refused: false,
            is_region_forgotten: false,
            context: Vec::new(),
            source: None,
        }
    }

    pub(crate) fn late(method: &'static str) -> Self {
        Self { may_have_run: true, ..Self::new(ErrorKind::Late, LATE) }.with("method", method)
    }

    /// The server sent no data for the whole liveness timeout, and has not received the call.
    pub(crate) fn no_answer() -> Self {
        Self::new(ErrorKind::Unreachable, "the server does not answer")
            .caused_by(std::io::Error::from(std::io::ErrorKind::TimedOut))
    }

    /// The circuit breaker rejected the call. An immediate retry cannot help.
    pub(crate) fn breaker_open() -> Self {
        Self::new(ErrorKind::Unreachable, BREAKER_OPEN).not_retryable()
    }

    /// Whether the circuit breaker rejected the call. An earlier error then says more.
    pub(crate) fn is_breaker_open(&self) -> bool {
        self.message == BREAKER_OPEN
    }

    /// A block connection broke during a call.
    pub(crate) fn broken() -> Self {
        Self::new(ErrorKind::Unreachable, BROKEN)
    }

    /// Whether a block connection broke after the call was sent. The server may have closed it long before, so a new
    /// connection may work.
    pub(crate) fn is_stale(&self) -> bool {
        self.message == BROKEN && self.may_have_run
    }

    pub(crate) fn protocol(message: &'static str) -> Self {
        Self { may_have_run: true, ..Self::new(ErrorKind::Protocol, message) }
    }

    pub(crate) fn config(message: &'static str) -> Self {
        Self::new(ErrorKind::Refused(CoreKind::Config), message)
    }

    pub(crate) fn invalid(message: &'static str) -> Self {
        Self::new(ErrorKind::Refused(CoreKind::InvalidArgument), message)
    }

    /// Adds a field.
    #[must_use]
    pub(crate) fn with(mut self, name: impl Into<Cow<'static, str>>, value: impl fmt::Display) -> Self {
        self.context.push((name.into(), value.to_string()));
        self
    }

    #[must_use]
    pub(crate) fn caused_by(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Marks that the server may have executed the call.
    #[must_use]
    pub(crate) fn maybe_executed(mut self) -> Self {
        self.may_have_run = true;
        self
    }

    /// Marks the error of a registration as a refusal, unless the server is unreachable.
    #[must_use]
    pub(crate) fn in_registration(mut self) -> Self {
        self.is_region_refused = !self.is_unreachable();
        self
    }

    /// Returns the id of a region that the server does not have, if that is why it has refused the call.
    pub(crate) fn expired_region(&self) -> Option<u32> {
        let (_, id) = self.context().find(|(name, _)| *name == "region_id")?;
        id.parse().ok().filter(|_| self.kind == ErrorKind::Refused(CoreKind::Expired))
    }

    /// Marks that an immediate retry cannot help.
    #[must_use]
    pub(crate) fn not_retryable(mut self) -> Self {
        self.retryable = false;
        self
    }

    /// Returns the kind of the I/O error that caused this error, if there is one.
    pub(crate) fn io_cause(&self) -> Option<std::io::ErrorKind> {
        self.source.as_deref()?.downcast_ref::<std::io::Error>().map(std::io::Error::kind)
    }

    /// Whether the server was silent for too long, in contrast to a broken connection.
    pub(crate) fn is_timeout(&self) -> bool {
        self.io_cause() == Some(std::io::ErrorKind::TimedOut)
    }

    /// Whether the server is unreachable. An engine then continues as if it had no store.
    pub fn is_unreachable(&self) -> bool {
        matches!(self.kind, ErrorKind::Unreachable | ErrorKind::Late | ErrorKind::HelloRequired | ErrorKind::Protocol)
    }

    /// Whether the server refused the call because it has too much work at the moment.
    pub fn is_throttled(&self) -> bool {
        self.kind == ErrorKind::Refused(CoreKind::Throttled)
    }

    /// Converts an error of a hello. The actual call was not sent. A server that is starting or stopping counts as
    /// unreachable.
    #[must_use]
    pub(crate) fn in_hello(mut self) -> Self {
        self.may_have_run = false;
        if self.kind == ErrorKind::Refused(CoreKind::Unavailable) {
            self.kind = ErrorKind::Unreachable;
        }
        self
    }

    /// Converts an error that an answer contains.
    pub(crate) fn from_detail(detail: v1::ErrorDetail) -> Self {
        let kind = match convert::error_kind_from_word(&detail.kind) {
            Some(CoreKind::Late) => ErrorKind::Late,
            Some(kind) => ErrorKind::Refused(kind),
            None if detail.kind == convert::HELLO_REQUIRED => ErrorKind::HelloRequired,
            // A newer server sent an unknown kind. The fields below still say whether a retry can help.
            None => ErrorKind::Protocol,
        };
        let mut context: Vec<_> = detail.fields.into_iter().map(|(k, v)| (Cow::Owned(k), v)).collect();
        context.sort();
        Self {
            retryable: detail.retryable,
            retry_after: convert::millis_from_proto(detail.retry_after_ms),
            may_have_run: kind == ErrorKind::Late,
            context,
            ..Self::new(kind, detail.message)
        }
    }

    /// Converts the status of a failed gRPC call.
    pub(crate) fn from_status(method: &'static str, status: tonic::Status) -> Self {
        if let Some(detail) = convert::detail_from_status(&status) {
            return Self::from_detail(detail).with("method", method);
        }
        if let Some(error) = causes::<Self>(&status).next() {
            return error.clone().with("method", method); // this client could not connect
        }
        // Without a detail, the status comes from tonic, a proxy or the connection, and not from the server.
        let (kind, message) = match status.code() {
            tonic::Code::DeadlineExceeded => (ErrorKind::Late, LATE),
            _ if timed_out(&status) => (ErrorKind::Late, LATE),
            tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => {
                (ErrorKind::Refused(CoreKind::Denied), "the server refused the credentials")
            }
            tonic::Code::ResourceExhausted | tonic::Code::OutOfRange => {
                (ErrorKind::Refused(CoreKind::TooLarge), "a message is larger than the protocol allows")
            }
            tonic::Code::Unimplemented => (ErrorKind::Version, "the server does not support this call: update it"),
            tonic::Code::InvalidArgument => {
                (ErrorKind::Refused(CoreKind::InvalidArgument), "the server could not decode the call")
            }
            _ if ["HTTP/2 was not negotiated", "NoApplicationProtocol"]
                .iter()
                .any(|s| status.message().contains(s)) =>
            {
                (ErrorKind::Unreachable, "this port does not serve gRPC: use that of --listen, 7070 by default")
            }
            _ => (ErrorKind::Unreachable, "the server did not answer"),
        };
        let may_have_run = matches!(kind, ErrorKind::Late | ErrorKind::Unreachable) && !was_refused(&status);
        Self { may_have_run, ..Self::new(kind, message) }
            .with("method", method)
            .with("grpc", format!("{:?}: {}", status.code(), status.message()))
            .caused_by(status)
    }

    /// Returns the kind of the failure.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the message without its fields.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Whether the same call can succeed later.
    pub fn is_retryable(&self) -> bool {
        self.retryable
    }

    /// Returns the time after which to try again, if the server named one.
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }

    /// Whether the server may have executed the call although no answer came.
    pub fn may_have_run(&self) -> bool {
        self.may_have_run
    }

    /// Returns the names and values of all fields.
    pub fn context(&self) -> impl Iterator<Item = (&str, &str)> {
        self.context.iter().map(|(k, v)| (k.as_ref(), v.as_str()))
    }
}

/// Returns the errors of type `E` that caused a status.
fn causes<E: std::error::Error + 'static>(status: &tonic::Status) -> impl Iterator<Item = &E> {
    std::iter::successors(std::error::Error::source(status), |error| error.source()).filter_map(|e| e.downcast_ref())
}

/// Whether the call failed before any byte was sent, because the connection was refused.
fn was_refused(status: &tonic::Status) -> bool {
    causes::<std::io::Error>(status).any(|e| e.kind() == std::io::ErrorKind::ConnectionRefused)
}

/// Whether the timeout of this client ended the call. tonic then reports `Cancelled`.
fn timed_out(status: &tonic::Status) -> bool {
    causes::<tonic::TimeoutExpired>(status).next().is_some()
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.word(), self.message)?;
        for (i, (name, value)) in self.context.iter().enumerate() {
            write!(f, "{}{name}={value}", if i == 0 { " (" } else { ", " })?;
        }
        if !self.context.is_empty() {
            f.write_str(")")?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_deref().map(|e| e as _)
    }
}

impl From<kvkeep_core::Error> for Error {
    fn from(e: kvkeep_core::Error) -> Self {
        Self {
            retryable: e.is_retryable(),
            retry_after: e.retry_hint(),
            context: e.context().iter().map(|(name, value)| (Cow::Borrowed(*name), value.clone())).collect(),
            ..Self::new(ErrorKind::Refused(e.kind()), e.message())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_error_of_the_store_arrives_as_it_was_sent() {
        for kind in
            [kvkeep_core::ErrorKind::Throttled, kvkeep_core::ErrorKind::Corrupt, kvkeep_core::ErrorKind::Expired]
        {
            let sent = kvkeep_core::Error::new(kind, "a message").retry_after(Duration::from_millis(7));
            let error = Error::from_status("method", convert::status_from_error(&sent));
            assert_eq!(error.kind(), ErrorKind::Refused(kind));
            assert_eq!(error.is_retryable(), sent.is_retryable());
            assert_eq!(error.retry_after(), sent.retry_hint());
            assert!(!error.may_have_run());
        }
    }

    #[test]
    fn a_missing_hello_differs_from_every_other_failure() {
        let error = Error::from_status("lookup", convert::status_from_detail(&convert::hello_required()));
        assert_eq!(error.kind(), ErrorKind::HelloRequired);
        assert!(error.is_retryable());
    }
}

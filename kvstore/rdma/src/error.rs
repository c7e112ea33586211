//! Errors that tell an operator what to do.

use std::fmt;

/// The result of an operation on a card.
pub type Result<T> = std::result::Result<T, Error>;

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The program contains no driver.
    NotBuilt,
    /// A setting, an argument or a peer's message is wrong.
    Invalid,
    /// The device is missing, inaccessible or unsupported.
    NoDevice,
    /// The port has no link.
    PortDown,
    /// The port lacks the partition or a usable address, or its address does not suit the peer's.
    Address,
    /// The port does not support the configured MTU.
    Mtu,
    /// The process may not lock enough memory.
    LockedMemory,
    /// The peer's card does not answer.
    Unreachable,
    /// The peer's card does not know the key, or the range is outside of its memory.
    Refused,
    /// The queue pair was aborted.
    Flushed,
    /// The card was reset or removed, and must be opened again.
    Reset,
    /// Any other failure of the card or its driver.
    Device,
}

/// A failure, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// Its class.
    pub kind: ErrorKind,
    /// What happened.
    pub cause: String,
    /// The next step.
    pub remedy: String,
}

impl Error {
    /// Neither text ends with a full stop.
    pub fn new(kind: ErrorKind, cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { kind, cause: cause.into(), remedy: remedy.into() }
    }

    /// A failure that only the driver can explain.
    pub fn device(cause: impl Into<String>) -> Self {
        Self::new(ErrorKind::Device, cause, "Check the link with `rdma link`, and the driver's messages with `dmesg`")
    }

    /// The port of `card` has no link.
    pub fn port_down(card: &str) -> Self {
        let remedy = "Check the cable, and bring up the network interface that `rdma link` shows for it";
        Self::new(ErrorKind::PortDown, format!("the port of {card} is down"), remedy)
    }

    /// `card` was reset or removed while it was open.
    pub fn reset(card: &str) -> Self {
        let remedy = "The node opens it again as soon as it is back. `dmesg` shows the cause";
        Self::new(ErrorKind::Reset, format!("{card} was reset or removed"), remedy)
    }

    /// The card has given up repeating a read.
    pub fn unanswered(card: &str) -> Self {
        let remedy = "Check that the other node is running, that both list their cards in the same order, and that the network \
            between them passes packets of the full MTU (for RoCE, to UDP port 4791)";
        Self::new(ErrorKind::Unreachable, format!("the other node's card does not answer {card}"), remedy)
    }

    /// The peer's card has rejected a read.
    pub fn refused() -> Self {
        let remedy = "This is harmless if that node has just released memory. If it persists, see that node's log";
        Self::new(ErrorKind::Refused, "the other node's card has refused access to its memory", remedy)
    }

    /// The read has ended because its queue pair was aborted.
    pub fn flushed() -> Self {
        let remedy = "If this persists, test the cards with `kvkeep doctor`";
        Self::new(ErrorKind::Flushed, "the RDMA connection was closed before the read had finished", remedy)
    }

    pub(crate) fn misuse(cause: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, cause, "Please report this as a bug")
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.cause, self.remedy)
    }
}

impl std::error::Error for Error {}

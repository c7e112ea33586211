//! Which calls can be repeated.

/// Whether a failed call can be sent again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Safety {
    /// A repetition has no further effect.
    Repeatable,
    /// The call is repeated only if the server has not executed it.
    Once,
    /// As `Once`, for a call that may also have been executed if the server answers `unavailable`.
    OnceIfAvailable,
}

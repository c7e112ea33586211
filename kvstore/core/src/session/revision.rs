//! Revisions name the states of a session. Anything can happen between two requests, so the second one names the state that the first
//! one saw: a change requires exactly that state, and the next page of a read requires that the session has only grown since.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Session, SessionId};
use crate::error::{Error, ErrorKind, Result};

/// The field that marks a `Conflict` as one of revisions.
pub const EXPECTED_REVISION: &str = "expected_revision";

/// Identifies one state of a session. Changes of its replicas do not count, and two changes of its properties within a millisecond
/// can have the same revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "`Session` describes the fields")]
pub struct SessionRevision {
    pub uid: u64,
    pub changed_ms: u64,
    pub appends: u64,
    pub blocks: u64,
    pub tokens: u64,
}

impl SessionRevision {
    /// Whether both states have the same blocks and token ids. Only an append makes a session longer, so the counts show that.
    pub fn has_content_of(self, other: Self) -> bool {
        Self { changed_ms: other.changed_ms, ..self } == other
    }
}

impl fmt::Display for SessionRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { uid, changed_ms, appends, blocks, tokens } = self;
        write!(f, "{uid:x}-{changed_ms:x}-{appends:x}-{blocks:x}-{tokens:x}")
    }
}

impl FromStr for SessionRevision {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let numbers: Option<Vec<_>> = text.splitn(5, '-').map(|number| u64::from_str_radix(number, 16).ok()).collect();
        let Some(&[uid, changed_ms, appends, blocks, tokens]) = numbers.as_deref() else {
            let message = "this is not the revision of a session: pass one that a call has returned";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        };
        Ok(Self { uid, changed_ms, appends, blocks, tokens })
    }
}

/// The state of a session before the first of the appends that have followed its last truncation.
///
/// It is not stored, so a node that has restarted knows only of later appends, and a reader then begins again. No command depends on
/// it, and it takes no part in comparisons.
#[derive(Clone, Copy, Debug, Default)]
pub struct GrownFrom(pub(super) Option<SessionRevision>);

impl PartialEq for GrownFrom {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for GrownFrom {}

impl Session {
    /// Returns the revision of the current state.
    pub fn revision(&self) -> SessionRevision {
        let Self { uid, changed_ms, appends, tokens, .. } = *self;
        SessionRevision { uid, changed_ms, appends, blocks: self.blocks(), tokens }
    }

    /// Whether the session is known to begin with all blocks and token ids that it had at an earlier revision.
    pub fn continues(&self, earlier: SessionRevision) -> bool {
        let now = self.revision();
        let has_grown_since = |first: SessionRevision| {
            let is_between = first.appends < earlier.appends && earlier.appends < now.appends;
            let is_within = earlier.blocks <= now.blocks && earlier.tokens <= now.tokens;
            first.has_content_of(earlier) || (earlier.uid == now.uid && is_between && is_within)
        };
        now.has_content_of(earlier) || self.grown_from.0.is_some_and(has_grown_since)
    }

    /// Fails unless the session has this revision.
    ///
    /// # Errors
    /// `Conflict`, for which [`has_other_revision`] is true.
    pub fn check_revision(&self, id: &SessionId, expected: SessionRevision) -> Result<()> {
        if self.revision() == expected { Ok(()) } else { Err(self.changed_since(id, expected)) }
    }

    /// Fails unless the session [continues](Self::continues) this revision.
    ///
    /// # Errors
    /// As [`Self::check_revision`].
    pub fn check_continues(&self, id: &SessionId, earlier: SessionRevision) -> Result<()> {
        if self.continues(earlier) { Ok(()) } else { Err(self.changed_since(id, earlier)) }
    }

    fn changed_since(&self, id: &SessionId, expected: SessionRevision) -> Error {
        Error::new(ErrorKind::Conflict, "the session has changed since this revision; read it again")
            .with("session", id)
            .with(EXPECTED_REVISION, expected)
            .with("revision", self.revision())
    }
}

/// Returns whether a call was refused because its session has changed since the revision that it named.
pub fn has_other_revision(error: &Error) -> bool {
    error.context().iter().any(|(field, _)| *field == EXPECTED_REVISION)
}

//! Idle sessions: finds a session in the cluster or in the archive, and creates, returns or deletes it so that these steps are
//! linearizable although it moves between both. `kvkeep_core::session` has the rules of the replicated state.

use std::future::Future;
use std::sync::Arc;

use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome, SessionTable};
use kvkeep_core::{Error, ErrorKind, Result};

/// How often a session is looked up for one step, if it or others keep moving.
pub const MAX_LOOKUPS: usize = 8;

/// The sessions of the cluster and of its archive, as one node reads and changes them.
pub trait SessionArchive: Sync {
    /// An archived state of a session. Two are equal if they are the same upload.
    type Copy: PartialEq + Send + Sync;

    /// Reads the replicated state at a moment after the call.
    fn read<T: Send>(&self, read: impl FnOnce(&SessionTable) -> T + Send) -> impl Future<Output = Result<T>> + Send;

    /// Changes the replicated state.
    fn change(&self, command: SessionCommand) -> impl Future<Output = Result<SessionOutcome>> + Send;

    /// Returns the command that records the deletion of all copies with this name.
    fn tombstone(&self, name: &SessionName) -> SessionCommand;

    /// Returns whether the replicated state has such a record.
    fn is_erased(&self, table: &SessionTable, name: &SessionName) -> bool;

    /// Returns the newest copy with this name that the archive has at a moment after the call. It fails unless that is certain.
    fn newest_copy(&self, name: &SessionName) -> impl Future<Output = Result<Option<Self::Copy>>> + Send;

    /// Returns whether the archive has anything with this name, even if it is damaged.
    fn has_objects(&self, name: &SessionName) -> impl Future<Output = Result<bool>> + Send;
}

/// Where a session is.
pub enum Whereabouts<C> {
    /// The cluster has its record.
    Here(Arc<Session>),
    /// Only the archive has it.
    Archived(C),
    /// It does not exist.
    Nowhere,
}

/// The error for a step that was refused [`MAX_LOOKUPS`] times.
pub fn keeps_moving(name: &SessionName) -> Error {
    let message = "the session keeps moving between the cluster and the archive; try again";
    Error::new(ErrorKind::Throttled, message).with("session", &name.id)
}

/// Returns where a session was at a moment during the call, and the last departure before that.
///
/// # Errors
/// If the cluster lacks the session, and the archive cannot be read; errors of raft.
pub async fn locate<A: SessionArchive>(archive: &A, name: &SessionName) -> Result<(Whereabouts<A::Copy>, u64)> {
    for _ in 0..MAX_LOOKUPS {
        let look =
            |table: &SessionTable| (table.get(name).cloned(), archive.is_erased(table, name), table.last_departure());
        let since = match archive.read(look).await? {
            (Some(session), _, since) => return Ok((Whereabouts::Here(session), since)),
            (None, true, since) => return Ok((Whereabouts::Nowhere, since)),
            (None, false, since) => since,
        };
        let found = archive.newest_copy(name).await;
        // What the archive shows of a session that is in the cluster meanwhile can be incomplete, or about to be deleted.
        if archive.read(|table| table.get(name).is_none() && !table.has_departed(name, since)).await? {
            return Ok((found?.map_or(Whereabouts::Nowhere, Whereabouts::Archived), since));
        }
    }
    Err(keeps_moving(name))
}

/// Gives a session its name with the command that `command` makes for a last departure. `expected` is what [`locate`] has found
/// under that name at `since`. Returns `false` if that has changed, so that nothing was done.
///
/// # Errors
/// Those of [`locate`] and of the command.
pub async fn enter<A: SessionArchive>(
    archive: &A,
    name: &SessionName,
    (expected, mut since): (Option<&A::Copy>, u64),
    command: impl Fn(u64) -> SessionCommand,
) -> Result<bool> {
    for _ in 0..MAX_LOOKUPS {
        if archive.change(command(since)).await? != SessionOutcome::Moved {
            return Ok(true);
        }
        since = match locate(archive, name).await? {
            (Whereabouts::Archived(copy), since) if Some(&copy) == expected => since,
            (Whereabouts::Nowhere, since) if expected.is_none() => since,
            _ => return Ok(false),
        };
    }
    Err(keeps_moving(name))
}

/// Deletes a session wherever it is, and returns whether it existed.
///
/// # Errors
/// If the cluster lacks the session, and the archive cannot be read; errors of raft.
pub async fn erase<A: SessionArchive>(archive: &A, name: &SessionName) -> Result<bool> {
    for _ in 0..MAX_LOOKUPS {
        let look =
            |table: &SessionTable| (table.get(name).is_some(), archive.is_erased(table, name), table.last_departure());
        let (is_here, is_erased, since) = archive.read(look).await?;
        if !is_here && (is_erased || !archive.has_objects(name).await?) {
            return Ok(false);
        }
        let tombstone = Box::new(archive.tombstone(name));
        let erase = SessionCommand::Erase { name: name.clone(), since, only_if_idle: false, tombstone };
        if archive.change(erase).await? != SessionOutcome::Moved {
            return Ok(true);
        }
    }
    Err(keeps_moving(name))
}

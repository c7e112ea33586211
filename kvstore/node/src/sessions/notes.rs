//! Notes of a namespace: short texts that the first writer sets, for one weights version.
//!
//! A note is an internal session with one attribute. The uid of the n-th note follows from namespace, weights version and n, and the
//! state machine refuses a uid that is in use. Of all writers that have seen the same n notes, only one can therefore add the next. The
//! others read again, so no name is stored twice and the limit is exact.

use std::sync::Arc;

use kvkeep_core::session::{
    Declared, MAX_ATTRIBUTES_BYTES, MAX_SESSIONS, Session, SessionCommand, SessionId, SessionName, SessionTable,
};
use kvkeep_core::{Error, ErrorKind, Handle, NamespaceId, Result, TenantId};
use kvkeep_crypto::hash_of_names;

use super::group::SessionGroup;
use crate::catalogue::Registry;

/// Maximum length of a name, in bytes.
const MAX_NAME_BYTES: usize = 64;
/// Maximum length of a value, in bytes.
const MAX_VALUE_BYTES: usize = MAX_ATTRIBUTES_BYTES - MAX_NAME_BYTES;
/// Maximum number of notes of one namespace.
const MAX_NOTES: usize = 64;
/// Notes are refused from this number of internal sessions on, because deletions in the archive need the rest.
const MAX_ALL_NOTES: usize = MAX_SESSIONS / 2;
/// The first characters of the internal id of a note.
const ID_PREFIX: &str = "note ";

/// The notes of all namespaces.
pub(crate) struct Notes<'a> {
    pub(crate) sessions: &'a SessionGroup,
    pub(crate) catalogue: &'a Registry,
}

impl Notes<'_> {
    /// Stores `value` unless the note exists, and returns the stored value. The caller has checked that the tenant owns the namespace.
    ///
    /// # Errors
    /// `StaleWeights`; `InvalidArgument` or `TooLarge` with the limit; errors of raft.
    pub(crate) async fn get_or_set(
        &self,
        tenant: TenantId,
        handle: Handle,
        name: &str,
        value: Option<&str>,
    ) -> Result<Option<String>> {
        check_lengths(name, value.unwrap_or_default())?;
        // Each round adds a note or finds one more than the round before.
        for _ in 0..=MAX_NOTES {
            let all = self.read(handle).await?;
            let (current, old): (Vec<_>, Vec<_>) =
                all.into_iter().partition(|(_, note)| note.weights_version == handle.weights_version);
            let stored = current.iter().find_map(|(_, note)| note.attributes.get(name));
            let (None, Some(value)) = (stored, value) else { return Ok(stored.cloned()) };
            if current.len() >= MAX_NOTES {
                break;
            }
            self.delete(old).await?;
            match self.add(tenant, handle, current.len(), name, value).await {
                Err(error) if error.kind() != ErrorKind::Conflict => return Err(error),
                _ => {}
            }
        }
        let message = "the namespace has the maximum number of notes: use fewer names";
        Err(Error::new(ErrorKind::TooLarge, message).with("note", name).with("max_notes", MAX_NOTES))
    }

    /// Returns the name and the value of each note. The caller has checked that the tenant owns the namespace.
    pub(crate) async fn list(&self, handle: Handle) -> Result<Vec<(String, String)>> {
        let all = self.read(handle).await?;
        let current = all.iter().filter(|(_, note)| note.weights_version == handle.weights_version);
        Ok(current.flat_map(|(_, note)| note.attributes.clone()).collect())
    }

    /// Returns the notes of the current weights, and those of older weights that were not deleted yet.
    async fn read(&self, handle: Handle) -> Result<Vec<(SessionName, Arc<Session>)>> {
        self.sessions.consensus().barrier().await?;
        let notes = notes_of(&self.sessions.stored(), handle.namespace);
        // If the weights are still current after the read, no writer of newer weights has deleted a note before it.
        self.catalogue.group().barrier().await?;
        if self.catalogue.weights_age(handle) != kvkeep_core::catalogue::WeightsAge::Current {
            let message = "the weights of this namespace have changed; register it again";
            return Err(Error::new(ErrorKind::StaleWeights, message).with("weights_version", handle.weights_version));
        }
        Ok(notes)
    }

    async fn delete(&self, notes: Vec<(SessionName, Arc<Session>)>) -> Result<()> {
        let delete = |(name, _)| async move { self.sessions.change(&SessionCommand::Delete { name }).await };
        futures_util::future::try_join_all(notes.into_iter().map(delete)).await.map(|_| ())
    }

    /// Adds the note with this index. Fails with `Conflict` if another writer was faster.
    async fn add(&self, tenant: TenantId, handle: Handle, index: usize, name: &str, value: &str) -> Result<()> {
        let internal = {
            let stored = self.sessions.stored();
            stored.iter().len() - stored.len()
        };
        if internal >= MAX_ALL_NOTES {
            let message = "the store has the maximum number of notes: remove unused namespaces";
            return Err(Error::new(ErrorKind::Full, message).with("max_all_notes", MAX_ALL_NOTES));
        }
        let Handle { namespace, weights_version } = handle;
        let position = format!("{ID_PREFIX}{} {} {index}", namespace.0, weights_version.0);
        let [a, b, c, d, e, f, g, h, ..] = hash_of_names(&[position.as_bytes()]);
        // Each writer has an id of its own, because opening an existing session would replace its attributes.
        let id = SessionId::internal(&format!("{position} {:016x}", rand::random::<u64>()));
        let open = SessionCommand::Open {
            name: SessionName { namespace, id },
            tenant,
            weights_version,
            uid: u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1),
            declared: Declared { attributes: [(name.to_owned(), value.to_owned())].into(), ..Declared::default() },
            from: None,
        };
        self.sessions.change(&open).await.map(|_| ())
    }
}

fn notes_of(sessions: &SessionTable, namespace: NamespaceId) -> Vec<(SessionName, Arc<Session>)> {
    let first = SessionId::internal(ID_PREFIX);
    let from = sessions.from(SessionTable::first_name(namespace, first.as_str()));
    let notes =
        from.take_while(|(name, _)| name.namespace == namespace && name.id.as_str().starts_with(first.as_str()));
    notes.map(|(name, note)| (name.clone(), Arc::clone(note))).collect()
}

fn check_lengths(name: &str, value: &str) -> Result<()> {
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
        let message = "the name of a note must be 1 to 64 bytes long";
        return Err(Error::new(ErrorKind::InvalidArgument, message).with("bytes", name.len()));
    }
    if value.len() > MAX_VALUE_BYTES {
        return Err(Error::new(ErrorKind::TooLarge, "the value of a note is too long; store large data in blocks")
            .with("bytes", value.len())
            .with("max_note_bytes", MAX_VALUE_BYTES));
    }
    Ok(())
}

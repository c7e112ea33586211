//! Stores each conversation as a log of records, in the token ids of a durable session.
//!
//! Token ids are replicated, archived and encrypted with their session, and unlike blocks they outlive new weights and `drop-blocks`. An append
//! names the length that it expects, which orders the writes of several gateways.

use std::time::{Duration, Instant};

use axum::http::StatusCode;
use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::sessions::{Append, Restore};
use kvkeep_client::{Call, OpenSession, Sessions};
use kvkeep_core::layout::SizeRule;
use kvkeep_core::session::EXPECTED_REVISION;
use kvkeep_core::{Durability, ErrorKind, KvLayout};

use super::frames;
use super::history::{History, Record};
use super::interface::UNREADABLE;
use crate::error::{ApiError, Result};
use crate::ids::{LOG_NAMESPACE, LogId};
use crate::memory::{COPIES, Reservation, tree_bytes};
use crate::preload::if_known;
use crate::tenants::Tenant;

/// Longest wait for the return of a conversation from the archive, and for a turn among other writers.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Time between two attempts to append.
const RETRY_AFTER: Duration = Duration::from_millis(2);

/// The logs of one tenant.
#[derive(Clone)]
pub struct Logs {
    pub(super) sessions: Sessions,
}

/// A log as it was read.
pub struct Log {
    pub id: LogId,
    pub history: History,
    words: u64,
}

impl Log {
    pub fn bytes(&self) -> u64 {
        4 * self.words
    }
}

impl Logs {
    /// Each request registers the namespace again, because the server may have been replaced, or the namespace removed.
    pub async fn open(tenant: &Tenant) -> Result<Self> {
        Ok(Self { sessions: tenant.register(LOG_NAMESPACE, &layout(), "1").await?.sessions() })
    }

    /// Returns `None` if there is no such log.
    pub async fn read(&self, id: LogId, memory: &Reservation) -> Result<Option<Log>> {
        let Some((records, words)) = self.records(id, memory).await? else { return Ok(None) };
        let mut history = History::default();
        records.into_iter().for_each(|record| history.apply(record));
        Ok(Some(Log { id, history, words }))
    }

    /// Ends all writing to a log. Returns its records, and the rest of its time to live.
    pub async fn close(&self, id: LogId, memory: &Reservation) -> Result<Option<(Vec<Record>, Option<Duration>)>> {
        let name = id.to_string();
        let call = Call::default().within(MAX_WAIT);
        let Some((records, words)) = self.records(id, memory).await? else { return Ok(None) };
        let Some(session) = if_known(self.sessions.get(&name, &call).await)? else { return Ok(None) };
        let length = match if_known(self.sessions.close(&name, &call).await) {
            // A token that may only read must still get its conversation.
            Err(error) if error.kind() == Refused(ErrorKind::Denied) => Some(session.tokens),
            closed => closed?.map(|closed| closed.tokens),
        };
        let records = if length == Some(words) {
            Some(records)
        } else {
            self.records(id, memory).await?.map(|(records, _)| records)
        };
        Ok(records.map(|records| (records, session.expires_in)))
    }

    /// Returns the records of a log, and the number of words that they occupy.
    async fn records(&self, id: LogId, memory: &Reservation) -> Result<Option<(Vec<Record>, u64)>> {
        let name = id.to_string();
        let call = Call::default().within(MAX_WAIT).uncounted();
        // Unlike `get`, this brings a session back from the archive, and unlike `open`, it creates none.
        let restoring = async { self.sessions.restore(&name, &Restore::default(), &call).await?.finish().await };
        let restored = match restoring.await {
            Err(error) if error.kind() == Refused(ErrorKind::Corrupt) => {
                return Err(unreadable(id, "has lost data in the archive. Run `kvkeep archive fsck`"));
            }
            restored => if_known(restored)?,
        };
        let Some(restored) = restored else { return Ok(None) };
        if restored.late {
            let message = "The conversation is still being restored from the archive. Try again.";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "store_unavailable", message));
        }
        // What is stored already needs no copy for the store.
        memory.grow((COPIES - 1) * 4 * restored.tokens)?;
        let Some(words) = if_known(self.sessions.tokens_all(&name, &call).await)? else { return Ok(None) };
        if words.damaged {
            // A deletion in the meantime also makes token ids unreadable.
            return match if_known(self.sessions.get(&name, &call).await)? {
                Some(_) => Err(unreadable(id, "has lost data, or its nodes do not answer. Run `kvkeep fsck`")),
                None => Ok(None),
            };
        }
        let foreign = || unreadable(id, "was written by a newer gateway or another program. Upgrade this gateway");
        let records = frames::decode(&words.ids).ok_or_else(foreign)?;
        memory.grow(records.iter().map(|record| tree_bytes(record)).sum())?;
        let records = records.into_iter().map(|record| serde_json::from_slice(&record).map_err(|_| foreign()));
        Ok(Some((records.collect::<Result<_>>()?, words.ids.len() as u64)))
    }

    /// Creates a log with its first record. Returns when that is durable.
    pub async fn create(&self, id: LogId, ttl: Option<Duration>, record: &Record) -> Result<()> {
        let logs = self.clone();
        let record = encode(record)?;
        uninterrupted(async move {
            let name = id.to_string();
            let call = Call::default();
            let open = OpenSession { durability: Some(Durability::Durable), ttl, ..OpenSession::default() };
            let session = logs.sessions.open_unused(&name, &open, &call).await?;
            let written = logs.write(id, 0, &record, None).await;
            if written.is_err() {
                let _ = logs.sessions.undo_creation(&session, &call).await;
            }
            written
        })
        .await
    }

    /// Adds a record after those of `log` and of other writers. Returns when it is durable.
    ///
    /// A deletion fails if one of those writers has made it already.
    pub async fn append(&self, log: &Log, record: &Record) -> Result<()> {
        let logs = self.clone();
        let id = log.id;
        let words = log.words;
        let if_present = match record {
            Record::ItemDeleted(id) => Some(ApiError::not_found("Item", id)),
            Record::ResponseDeleted(id) => Some(ApiError::not_found("Response", id)),
            _ => None,
        };
        let record = encode(record)?;
        uninterrupted(async move { logs.write(id, words, &record, if_present).await }).await
    }

    /// Returns whether the session existed.
    pub async fn erase(&self, session: &str) -> Result<bool> {
        Ok(self.sessions.erase(session, &Call::default()).await?)
    }

    /// As [`Self::erase`]. `None`: the log stays, because another writer has added to it since it was read.
    pub async fn erase_unchanged(&self, log: &Log) -> Result<Option<bool>> {
        let name = log.id.to_string();
        let call = Call::default();
        loop {
            let Some(session) = if_known(self.sessions.get(&name, &call).await)? else { return Ok(Some(false)) };
            if session.tokens != log.words {
                return Ok(None);
            }
            match if_known(self.sessions.at(&name, session.revision()).erase(&call).await) {
                Err(error) if error.context().any(|(field, _)| field == EXPECTED_REVISION) => {}
                // A server or a node up to 0.5 cannot check the revision.
                Err(error) if error.kind() == Refused(ErrorKind::Config) => return self.erase(&name).await.map(Some),
                erased => return Ok(Some(erased?.is_some())),
            }
        }
    }

    /// Whether a log has this record after its first `words`.
    async fn has_record(&self, name: &str, words: u64, record: &[u8]) -> Result<bool> {
        let rest = if_known(self.sessions.tokens_from(name, words, &Call::default()).await)?;
        let records = rest.and_then(|rest| frames::decode(&rest.ids));
        Ok(records.is_some_and(|records| records.iter().any(|other| other == record)))
    }

    /// Fails with `if_present` if another writer appends the same record first.
    async fn write(&self, id: LogId, mut words: u64, record: &[u8], mut if_present: Option<ApiError>) -> Result<()> {
        let name = id.to_string();
        let call = Call::default();
        let deleted = || ApiError::not_found("Conversation", &name);
        for frame in frames::encode(record) {
            let mut append = Append { token_ids: frame, ..Append::default() };
            let until = Instant::now() + MAX_WAIT;
            loop {
                append.from_token = words;
                let error = match self.sessions.append(&name, &append, &call).await {
                    Ok(appended) => break words = appended.tokens,
                    Err(error) if Instant::now() >= until => return Err(error.into()),
                    Err(error) => error,
                };
                match error.kind() {
                    Refused(ErrorKind::UnknownSession) => return Err(deleted()),
                    Refused(ErrorKind::Conflict) => {
                        tokio::time::sleep(RETRY_AFTER).await;
                        let session = if_known(self.sessions.get(&name, &call).await)?.ok_or_else(deleted)?;
                        if session.tokens == words {
                            // No other writer is the cause, but for example an operator who has closed the session.
                            return Err(error.into());
                        }
                        let is_present = if_present.is_some() && self.has_record(&name, words, record).await?;
                        if let Some(error) = if_present.take_if(|_| is_present) {
                            return Err(error);
                        }
                        words = session.tokens;
                    }
                    // `drop-blocks` has given the namespace a new version, to which a session moves without its blocks.
                    Refused(ErrorKind::StaleWeights) => drop(self.sessions.truncate(&name, 0, true, &call).await?),
                    _ => return Err(error.into()),
                }
            }
        }
        Ok(())
    }
}

/// Finishes a write whose client has left, so that it leaves no empty session and no half record.
async fn uninterrupted(write: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
    tokio::spawn(write).await.unwrap_or_else(|error| Err(internal(&error)))
}

fn encode(record: &Record) -> Result<Vec<u8>> {
    serde_json::to_vec(record).map_err(|error| internal(&error))
}

fn internal(error: &dyn std::error::Error) -> ApiError {
    ApiError::internal(format!("The write has failed: {error}."))
}

fn unreadable(id: LogId, why: &str) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, UNREADABLE, format!("The session {id} {why}."))
}

/// The namespace holds no blocks, but every namespace has a layout.
fn layout() -> KvLayout {
    KvLayout {
        model: "kvkeep-gateway".into(),
        dtype: "u8".into(),
        memory_layout: "conversations in token ids".into(),
        hash_algorithm: "none".into(),
        ..KvLayout::of_single_parts(1, SizeRule::UpTo(4096))
    }
}

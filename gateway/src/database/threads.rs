//! A thread is one line of items: a conversation, or responses that continue each other. A writer locks its row first.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::bookmark::{Bookmark, Digests, is_default};
use super::branches::Sharing;
use super::items::{self, Span};
use super::transaction::{Tx, from_json, key_of, to_json};
use super::{file_uses, jobs, texts};
use crate::error::{ApiError, Result};
use crate::ids::{Key, LogId};
use crate::item::Item;
use crate::sql::Param;
use crate::store::{Change, ConversationHead};

macro_rules! select {
    ($condition:literal) => {
        concat!(
            "SELECT id, name, created_at, expires_at, metadata, state FROM threads WHERE tenant = $1 AND ",
            $condition
        )
    };
}

#[derive(Clone)]
pub struct Thread {
    /// Valid within one transaction, because SQLite reuses ids.
    pub id: i64,
    pub name: LogId,
    pub created_at: i64,
    pub expires_at: Option<i64>,
    /// Only a conversation has metadata.
    metadata: Option<i64>,
    pub state: ThreadState,
}

/// A stored format: only add fields.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ThreadState {
    /// The ordinal after its last item.
    pub length: i64,
    pub bookmark: Bookmark,
    /// The user within whom texts are shared, or zero.
    pub scope: Key,
    /// All users who have taken part.
    pub users: Vec<Key>,
    /// Numbers the sessions of its KV cache. A session that is overwritten leaves blocks that no deletion finds, so a prompt with another
    /// beginning goes into the next one.
    pub generation: u64,
    /// Identifies what precedes the items in the session's prompt. `None`: the session is empty.
    pub opening: Option<u32>,
    /// The bookmarks of the responses up to this length may count an item that was deleted.
    pub edited_at: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub sharing: Sharing,
}

impl ThreadState {
    /// A running gateway that knows only version 1 of the schema would miss inherited items, show deleted ones, and delete shared ones.
    /// The state of such a thread is wrapped in an array, which makes that gateway report a row of a newer one.
    fn encode(&self) -> Result<String> {
        if is_default(&self.sharing) { to_json(self) } else { to_json(&[self]) }
    }

    fn decode(json: &str) -> Result<Self> {
        if json.starts_with('[') { from_json(json).map(|[state]: [Self; 1]| state) } else { from_json(json) }
    }
}

impl Thread {
    pub fn create(tx: &Tx<'_>, name: LogId, head: Option<&ConversationHead>) -> Result<Self> {
        let created_at = head.map_or(tx.now, |head| head.created_at as i64 * 1000);
        let metadata = head.map(|head| texts::add(tx, to_json(&head.metadata)?)).transpose()?;
        let insert = "INSERT INTO threads (name, tenant, created_at, state) VALUES ($1, $2, $3, '{}') RETURNING id";
        let id = tx.sql.one(insert, &[&name.key().bytes(), &tx.tenant, &created_at])?;
        Ok(Self { id, name, created_at, expires_at: None, metadata, state: ThreadState::default() })
    }

    pub fn by_id(tx: &Tx<'_>, id: i64, locks: bool) -> Result<Option<Self>> {
        Self::find(tx, if locks { select!("id = $2 FOR UPDATE") } else { select!("id = $2") }, &id)
    }

    pub fn by_name(tx: &Tx<'_>, name: LogId, locks: bool) -> Result<Option<Self>> {
        Self::find(tx, if locks { select!("name = $2 FOR UPDATE") } else { select!("name = $2") }, &name.key().bytes())
    }

    pub fn conversation(tx: &Tx<'_>, id: &str, locks: bool) -> Result<Self> {
        let found = LogId::of_conversation(id).map(|name| Self::by_name(tx, name, locks)).transpose()?;
        found.flatten().filter(Self::is_conversation).ok_or_else(|| ApiError::not_found("Conversation", id))
    }

    /// Returns responses that add up to exactly this history.
    pub fn by_history(tx: &Tx<'_>, scope: Key, digests: Digests) -> Result<Option<Self>> {
        let found = Self::find(tx, select!("fingerprint = $2 LIMIT 1"), &fingerprint(tx, scope, digests))?;
        Ok(found.filter(|thread| !thread.has_expired(tx)))
    }

    pub fn is_conversation(&self) -> bool {
        self.metadata.is_some()
    }

    pub fn has_expired(&self, tx: &Tx<'_>) -> bool {
        self.expires_at.is_some_and(|time| time < tx.now)
    }

    pub fn head(&self, tx: &Tx<'_>) -> Result<ConversationHead> {
        Ok(ConversationHead { created_at: self.created_at as u64 / 1000, metadata: metadata(tx, self.metadata)? })
    }

    pub fn span(&self, ordinals: Range<i64>) -> Span {
        let sharing = self.state.sharing;
        Span { thread: self.id, sharing, ordinals, reasoning_from: sharing.reasoning_from }
    }

    pub fn items(&self) -> Span {
        self.span(0..self.state.length)
    }

    pub fn next_ordinal(&self) -> i64 {
        self.state.length.max(self.state.sharing.gaps_end)
    }

    pub fn append(&mut self, tx: &Tx<'_>, items: &[Item]) -> Result<()> {
        self.state.length = self.next_ordinal();
        for item in items {
            items::insert(tx, self.id, self.state.length, self.state.scope, item)?;
            self.state.length += 1;
            self.state.bookmark.digests.add(tx.keys, &item.body);
        }
        Ok(())
    }

    /// Lets a new thread inherit the items of a locked one, up to its own length.
    pub fn inherit(&mut self, tx: &Tx<'_>, parent: &mut Self) -> Result<()> {
        let start = self.state.length;
        let reasoning_from = self.state.bookmark.reasoning_from;
        self.state.sharing = Sharing { start, reasoning_from, ..Sharing::default() };
        let insert = "INSERT INTO thread_branches VALUES ($1, $2, $3, $4, $5)";
        tx.sql.run(insert, &[&self.id, &parent.id, &start, &parent.state.sharing.edits, &reasoning_from])?;
        parent.state.sharing.has_branched = true;
        parent.save(tx)
    }

    /// Deletes items that a locked thread has added itself. The caller saves it.
    pub fn add_gap(&mut self, tx: &Tx<'_>, ordinals: Range<i64>) -> Result<()> {
        let sharing = &mut self.state.sharing;
        sharing.edits += 1;
        sharing.gaps_end = sharing.gaps_end.max(ordinals.end);
        let insert = "INSERT INTO thread_gaps VALUES ($1, $2, $3, $4, $5, TRUE)";
        tx.sql.run(insert, &[&self.id, &sharing.edits, &ordinals.start, &ordinals.end, &sharing.is_deleted])
    }

    pub fn join(&mut self, tx: &Tx<'_>, user: Key) -> Result<()> {
        if !self.state.users.contains(&user) {
            self.state.users.push(user);
            tx.sql.run("INSERT INTO thread_users VALUES ($1, $2, $3)", &[&user.bytes(), &self.id, &tx.now])?;
        }
        Ok(())
    }

    pub fn change(&mut self, tx: &Tx<'_>, change: &Change) -> Result<()> {
        match change {
            Change::Metadata(metadata) => texts::free(tx, self.metadata.replace(texts::add(tx, to_json(metadata)?)?)),
            Change::Items(items) => self.append(tx, items),
            Change::ItemDeleted(id) => {
                let ordinal = self.items().ordinal_of(tx, id)?;
                let span = self.span(ordinal..ordinal + 1);
                let is_summary = span.all(tx).is_ok_and(|items| items.iter().any(|item| item.body.is_compaction()));
                let Bookmark { whole, truncated, .. } =
                    if is_summary { Bookmark::default() } else { self.state.bookmark.clone() };
                self.state.bookmark = Bookmark { whole, truncated, ..Bookmark::unknown() };
                self.state.edited_at = self.state.length;
                self.add_gap(tx, span.ordinals)
            }
        }
    }

    /// Deletes the session, and the next one, which a turn that failed may have begun.
    pub fn forget_cache(&mut self, tx: &Tx<'_>) -> Result<()> {
        jobs::delete_held(tx, self.name.key())?;
        self.leave_sessions(tx, self.state.generation + 2)
    }

    /// Deletes the sessions before a generation.
    pub fn leave_sessions(&mut self, tx: &Tx<'_>, generation: u64) -> Result<()> {
        while self.state.generation < generation {
            jobs::delete_session(tx, &session_of(self.name, self.state.generation))?;
            self.state.generation += 1;
            self.state.opening = None;
        }
        Ok(())
    }

    pub fn save(&self, tx: &Tx<'_>) -> Result<()> {
        let can_be_resent = !self.is_conversation() && !self.state.sharing.is_deleted;
        let fingerprint = can_be_resent.then(|| fingerprint(tx, self.state.scope, self.state.bookmark.digests));
        let update = "UPDATE threads SET expires_at = $2, metadata = $3, fingerprint = $4, state = $5 WHERE id = $1";
        tx.sql.run(update, &[&self.id, &self.expires_at, &self.metadata, &fingerprint, &self.state.encode()?])
    }

    /// Reads no text, so it also deletes a damaged thread. Its rows are left to the garbage collection.
    pub fn delete(mut self, tx: &Tx<'_>) -> Result<()> {
        // The session has expired with it.
        if !self.has_expired(tx) {
            self.forget_cache(tx)?;
        }
        file_uses::detach(tx, self.name.key(), &self.state.users)?;
        texts::free(tx, self.metadata.take())?;
        for user in &self.state.users {
            tx.sql.run("DELETE FROM thread_users WHERE end_user = $1 AND thread = $2", &[&user.bytes(), &self.id])?;
        }
        let sharing = Sharing { is_deleted: true, ..self.state.sharing };
        let own = sharing.start..self.next_ordinal();
        self.state = ThreadState { sharing, ..ThreadState::default() };
        self.expires_at = None;
        self.add_gap(tx, own)?;
        self.save(tx)
    }

    fn find(tx: &Tx<'_>, statement: &'static str, key: &dyn Param) -> Result<Option<Self>> {
        let found = tx.sql.all(statement, &[&tx.tenant, key], |row| {
            let name = LogId::of_key(key_of(row.get(1)?)?);
            let state = ThreadState::decode(&row.get::<String>(5)?)?;
            Ok(Self {
                id: row.get(0)?,
                name,
                created_at: row.get(2)?,
                expires_at: row.get(3)?,
                metadata: row.get(4)?,
                state,
            })
        });
        Ok(found?.pop().filter(|thread| !thread.state.sharing.is_deleted))
    }
}

pub fn session_of(thread: LogId, generation: u64) -> String {
    if generation == 0 { thread.to_string() } else { format!("{thread}.{generation}") }
}

pub fn metadata(tx: &Tx<'_>, text: Option<i64>) -> Result<Map<String, Value>> {
    text.map_or_else(|| Ok(Map::new()), |id| texts::read_json(tx, id))
}

/// Begins with the scope, so that a turn changes one page of the index.
fn fingerprint(tx: &Tx<'_>, scope: Key, digests: Digests) -> Vec<u8> {
    [&scope.0[..4], &tx.keys.digest(&[b"history", tx.tenant.as_bytes(), &scope.0, &digests.messages.0]).0].concat()
}

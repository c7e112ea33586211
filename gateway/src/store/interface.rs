//! The interface that hides whether conversations are stored in a database or in KVKeep's sessions. Every change is
//! durable when its call returns, and a deletion includes the KV cache.

use std::sync::Arc;

use async_trait::async_trait;
use axum::http::StatusCode;
use serde_json::{Map, Value};

use crate::error::{ApiError, Result};
use crate::ids::{Key, LogId};
use crate::item::{Item, ItemBody};
use crate::memory::Reservation;
use crate::tenants::Tenant;
use crate::truncation;
use crate::turn::CacheSession;

/// The code of the error for a conversation that is damaged or too new.
pub const UNREADABLE: &str = "conversation_unreadable";

#[async_trait]
pub trait Conversations: Send + Sync {
    fn new_id(&self) -> LogId;
    async fn create(
        &self,
        access: &Access,
        id: LogId,
        head: ConversationHead,
        items: Vec<Item>,
        users: EndUsers,
    ) -> Result<()>;
    async fn head(&self, access: &Access, id: String) -> Result<ConversationHead>;
    async fn change(&self, access: &Access, id: String, change: Change, users: EndUsers) -> Result<ConversationHead>;
    async fn delete_conversation(&self, access: &Access, id: String) -> Result<()>;
    async fn item(&self, access: &Access, conversation: String, id: String) -> Result<Item>;
    /// Returns items of a conversation or of a response's input, and whether more follow.
    async fn items(&self, access: &Access, of: Continues, page: Page) -> Result<(Vec<Item>, bool)>;
    /// Returns the items, at least up to the first missing one, and the users to whom they belong.
    async fn referenced(&self, access: &Access, ids: Vec<String>) -> Result<(Vec<Item>, Vec<Key>)>;
    async fn response(&self, access: &Access, id: String) -> Result<Value>;
    async fn delete_response(&self, access: &Access, id: String) -> Result<()>;
    /// Reads what a turn continues, and starts to load its KV cache.
    async fn begin(&self, access: &Access, turn: Opening) -> Result<Lineage>;
}

#[async_trait]
pub trait TurnWriter: Send + Sync {
    /// Runs while the engine starts, so that little of its work is wasted if the store is down.
    async fn prepare(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the session for the KV cache of the next turn.
    async fn commit(&self, turn: Arc<Finished>) -> Result<String>;
}

/// Who asks, and their share of the memory.
#[derive(Clone)]
pub struct Access {
    pub tenant: Arc<Tenant>,
    pub memory: Arc<Reservation>,
}

/// The people whose erasure must cover a request.
#[derive(Clone, Default)]
pub struct EndUsers {
    pub names: Vec<String>,
    /// The users whose items the request refers to, or whose thread it continues.
    pub quoted: Vec<Key>,
}

#[derive(Clone)]
pub struct ConversationHead {
    pub created_at: u64,
    pub metadata: Map<String, Value>,
}

pub enum Change {
    Metadata(Map<String, Value>),
    Items(Vec<Item>),
    ItemDeleted(String),
}

pub struct Page {
    pub limit: usize,
    pub is_ascending: bool,
    pub after: Option<String>,
}

/// What a request continues.
#[derive(Clone, Default)]
pub enum Continues {
    #[default]
    Nothing,
    Response(String),
    Conversation(String),
}

/// A turn before the engine sees it.
#[derive(Clone, Default)]
pub struct Opening {
    pub continues: Continues,
    pub input: Vec<ItemBody>,
    pub users: EndUsers,
    /// Stands for all that precedes the items in the prompt.
    pub preamble: String,
    pub is_stored: bool,
    pub may_truncate: bool,
}

pub struct Lineage {
    /// What the ids of the response and its items begin with.
    pub id: LogId,
    /// The history, of which the store can leave out what the model no longer sees, and then the input.
    pub items: Vec<Item>,
    pub first_input: usize,
    /// The number of instructions with which the whole conversation begins.
    pub leading: usize,
    /// The end users of the request and of what it continues.
    pub users: Vec<Key>,
    /// The cut of the first attempt, and the item at which to cut if that does not fit.
    pub cut: usize,
    pub former_cut: Option<String>,
    /// The response that it continues.
    pub previous: Option<String>,
    /// The session of the KV cache, and the one to use if the prompt gets another beginning.
    pub sessions: Option<[CacheSession; 2]>,
    /// `None`: nothing is stored.
    pub writer: Option<Box<dyn TurnWriter>>,
}

/// A response that is complete.
pub struct Finished {
    pub id: String,
    pub fields: Map<String, Value>,
    pub settings: Map<String, Value>,
    /// The items of the turn's [`Lineage`].
    pub items: Vec<Item>,
    pub first_input: usize,
    /// The index of the first item that the model saw, or 0.
    pub cut: usize,
    /// Whether the second session was used.
    pub has_new_beginning: bool,
    pub output: Vec<Item>,
}

impl EndUsers {
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.quoted.is_empty()
    }
}

impl Page {
    /// Returns the page, and whether there were more rows.
    pub fn cut<T>(&self, mut rows: Vec<T>) -> (Vec<T>, bool) {
        let has_more = rows.len() > self.limit;
        rows.truncate(self.limit);
        (rows, has_more)
    }
}

impl Continues {
    pub fn log(&self) -> Option<LogId> {
        match self {
            Self::Nothing => None,
            Self::Response(id) => LogId::of_member(id),
            Self::Conversation(id) => LogId::of_conversation(id),
        }
    }
}

impl Opening {
    /// A conversation gets its items even from a response with `store=false`.
    pub fn writes(&self) -> bool {
        self.is_stored || matches!(self.continues, Continues::Conversation(_))
    }
}

impl Lineage {
    pub fn new(id: LogId, mut items: Vec<Item>, input: Vec<ItemBody>) -> Self {
        let first_input = items.len();
        items.extend(input.into_iter().map(|body| Item::new(id, body)));
        let leading = truncation::leading(&items.iter().collect::<Vec<_>>());
        Self {
            id,
            items,
            first_input,
            leading,
            users: Vec::new(),
            cut: 0,
            former_cut: None,
            previous: None,
            sessions: None,
            writer: None,
        }
    }
}

/// Gives the error for a missing conversation or previous response the form that it has for a turn.
pub fn unknown_source(continues: &Continues, error: ApiError) -> ApiError {
    match continues {
        Continues::Conversation(_) if error.is_not_found() => error.at("conversation"),
        Continues::Response(id) if error.is_not_found() => {
            let error = ApiError::not_found("Previous response", id).at("previous_response_id");
            ApiError { status: StatusCode::BAD_REQUEST, code: "previous_response_not_found", ..error }
        }
        _ => error,
    }
}

pub fn whole_response(fields: &Map<String, Value>, settings: &Map<String, Value>, output: Vec<&Item>) -> Value {
    let output = ("output".to_owned(), output.into_iter().map(Item::to_output).collect());
    fields.clone().into_iter().chain(settings.clone()).chain([output]).collect()
}

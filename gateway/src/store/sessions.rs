//! Stores conversations for a gateway without a database. Each is a *log*: a list of changes that is appended to a
//! session of KVKeep.
//!
//! | the request continues | the response is stored in |
//! |---|---|
//! | nothing | a new log |
//! | a conversation, or the last response of a log | that log |
//! | a response that has a successor, or is part of a conversation | a new log, with a copy of the history |
//!
//! The copy keeps a log short however many branches begin at one response, and lets each branch expire by itself.
//!
//! A log of responses is the session `conv_` and the first 32 digits of their ids. It ends when all are deleted, or
//! `--response-ttl` after its last change. Responses that continue a deleted one keep its messages in their history.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::StatusCode;
use serde_json::Value;
use tokio::sync::OnceCell;

use super::history::{History, Record, ResponseHead, Settings, StoredResponse};
use super::interface::{
    Access, Change, Continues, ConversationHead, Conversations, EndUsers, Finished, Lineage, Opening, Page, TurnWriter,
    UNREADABLE, unknown_source, whole_response,
};
use super::logs::{Log, Logs};
use crate::args::Args;
use crate::cache::Cache;
use crate::error::{ApiError, Result};
use crate::ids::{Key, LogId};
use crate::item::Item;
use crate::tenants::Tenant;
use crate::turn::CacheSession;

pub struct SessionStore {
    cache: Arc<Cache>,
    response_ttl: Option<Duration>,
    max_history_bytes: u64,
}

struct LogWriter {
    cache: Arc<Cache>,
    tenant: Arc<Tenant>,
    logs: OnceCell<Logs>,
    id: LogId,
    /// `None`: the response begins a log.
    extended: Option<Log>,
    continues: Continues,
    is_stored: bool,
    ttl: Option<Duration>,
}

impl SessionStore {
    pub fn new(args: &Args, cache: &Arc<Cache>) -> Self {
        Self {
            cache: Arc::clone(cache),
            response_ttl: args.response_ttl(),
            max_history_bytes: args.limits.max_history_bytes,
        }
    }

    /// Refuses to add to a history that has reached its limit. It stays readable.
    fn check_growth(&self, log: &Log) -> Result<()> {
        let bytes = log.bytes();
        let limit = self.max_history_bytes;
        if bytes < limit {
            return Ok(());
        }
        let message = format!(
            "The stored history has {bytes} bytes, and the limit is {limit}. Begin another conversation, or raise --max-history-bytes."
        );
        Err(ApiError::new(StatusCode::BAD_REQUEST, "conversation_too_large", message))
    }

    /// Returns `false` if another client has erased the log first.
    async fn erase(&self, access: &Access, logs: &Logs, id: LogId) -> Result<bool> {
        let has_existed = logs.erase(&id.to_string()).await?;
        self.cache.forget(&access.tenant, &id.to_string()).await;
        Ok(has_existed)
    }

    /// Erases a log that has nothing but this response, and returns whether it existed. `None`: it has more.
    async fn erase_if_last(&self, access: &Access, logs: &Logs, log: &Log, response: &str) -> Result<Option<bool>> {
        let erased = if log.history.has_only(response) { logs.erase_unchanged(log).await? } else { None };
        if erased.is_some() {
            self.cache.forget(&access.tenant, &log.id.to_string()).await;
        }
        Ok(erased)
    }

    /// The owner of a damaged log must be able to erase what is left of it.
    async fn erase_if_damaged(&self, access: &Access, id: Option<LogId>, error: ApiError) -> Result<bool> {
        let id = id.filter(|_| error.code == UNREADABLE).ok_or(error)?;
        self.erase(access, &Logs::open(&access.tenant).await?, id).await
    }
}

#[async_trait]
impl Conversations for SessionStore {
    fn new_id(&self) -> LogId {
        LogId::random()
    }

    async fn create(
        &self,
        access: &Access,
        id: LogId,
        head: ConversationHead,
        items: Vec<Item>,
        _: EndUsers,
    ) -> Result<()> {
        let ConversationHead { created_at, metadata } = head;
        Logs::open(&access.tenant).await?.create(id, None, &Record::Conversation { created_at, metadata, items }).await
    }

    async fn head(&self, access: &Access, id: String) -> Result<ConversationHead> {
        head(&read_conversation(access, &id).await?.1)
    }

    async fn change(&self, access: &Access, id: String, change: Change, _: EndUsers) -> Result<ConversationHead> {
        let (logs, mut log) = read_conversation(access, &id).await?;
        let record = match change {
            Change::Metadata(metadata) => self.check_growth(&log).map(|()| Record::Metadata(metadata)),
            Change::Items(items) => self.check_growth(&log).map(|()| Record::Items(items)),
            Change::ItemDeleted(id) => item(&log, &id).map(|_| Record::ItemDeleted(id)),
        }?;
        logs.append(&log, &record).await?;
        log.history.apply(record);
        head(&log)
    }

    async fn delete_conversation(&self, access: &Access, id: String) -> Result<()> {
        let erased = match read_conversation(access, &id).await {
            Ok((logs, log)) => self.erase(access, &logs, log.id).await,
            // It has outgrown the gateway's memory.
            Err(error) if error.status == StatusCode::PAYLOAD_TOO_LARGE => {
                self.erase(access, &Logs::open(&access.tenant).await?, LogId::of_conversation(&id).ok_or(error)?).await
            }
            Err(error) => self.erase_if_damaged(access, LogId::of_conversation(&id), error).await,
        };
        erased?.then_some(()).ok_or_else(|| ApiError::not_found("Conversation", &id))
    }

    async fn item(&self, access: &Access, conversation: String, id: String) -> Result<Item> {
        item(&read_conversation(access, &conversation).await?.1, &id).cloned()
    }

    async fn items(&self, access: &Access, of: Continues, page: Page) -> Result<(Vec<Item>, bool)> {
        let Some((_, log)) = read_source(access, &of).await? else { return Ok(Default::default()) };
        let mut items =
            previous(&log.history, &of).map_or_else(|| log.history.items(), |response| log.history.input_of(response));
        if !page.is_ascending {
            items.reverse();
        }
        let first = match &page.after {
            Some(id) => {
                1 + items
                    .iter()
                    .position(|item| item.id == *id)
                    .ok_or_else(|| ApiError::not_found("Item", id).at("after"))?
            }
            None => 0,
        };
        Ok(page.cut(items.into_iter().skip(first).take(page.limit + 1).cloned().collect()))
    }

    async fn referenced(&self, access: &Access, ids: Vec<String>) -> Result<(Vec<Item>, Vec<Key>)> {
        let ids = HashSet::<_>::from_iter(ids);
        let mut found = Vec::new();
        for id in ids.iter().map(|id| LogId::of_member(id)).collect::<HashSet<_>>() {
            let Some((_, log)) = read(access, id).await? else { continue };
            let is_wanted = |item: &&Item| ids.contains(&item.id) && LogId::of_member(&item.id) == id;
            found.extend(log.history.items().into_iter().filter(is_wanted).cloned());
        }
        Ok((found, Vec::new()))
    }

    async fn response(&self, access: &Access, id: String) -> Result<Value> {
        let history = read_response(access, &id).await?.1.history;
        let response = history.response(&id).ok_or_else(|| ApiError::not_found("Response", &id))?;
        let settings = history.settings_of(response).map(|(_, settings)| settings.clone()).unwrap_or_default();
        Ok(whole_response(&response.head.fields, &settings, history.output_of(response)))
    }

    async fn delete_response(&self, access: &Access, id: String) -> Result<()> {
        let is_deleted = match read_response(access, &id).await {
            Ok((logs, log)) => match self.erase_if_last(access, &logs, &log, &id).await? {
                Some(has_existed) => has_existed,
                None => {
                    logs.append(&log, &Record::ResponseDeleted(id.clone())).await?;
                    // Reading again notices the deletions of other clients, each of which has seen a response that stays.
                    if let Some(log) = logs.read(log.id, &access.memory).await? {
                        self.erase_if_last(access, &logs, &log, &id).await?;
                    }
                    true
                }
            },
            Err(error) => self.erase_if_damaged(access, LogId::of_member(&id), error).await?,
        };
        is_deleted.then_some(()).ok_or_else(|| ApiError::not_found("Response", &id))
    }

    async fn begin(&self, access: &Access, turn: Opening) -> Result<Lineage> {
        let writes = turn.writes();
        let Opening { continues, input, is_stored, .. } = turn;
        if let Some(id) = continues.log() {
            self.cache.preload(&access.tenant, &CacheSession::stored(id.to_string(), None));
        }
        let (logs, source) = read_source(access, &continues).await?.unzip();
        let history = source.as_ref().map(|Log { history, .. }| match previous(history, &continues) {
            Some(response) => [history.input_of(response), history.output_of(response)].concat(),
            None => history.items(),
        });
        let history = history.into_iter().flatten().cloned().collect();
        let former_cut = source.as_ref().and_then(|log| turn_before(&log.history, &continues)?.head.first_seen.clone());
        let extended = source.filter(|log| match &continues {
            Continues::Response(id) => is_stored && log.history.conversation.is_none() && !log.history.is_continued(id),
            _ => true,
        });
        extended.iter().try_for_each(|log| self.check_growth(log))?;

        let id = extended.as_ref().map_or_else(LogId::random, |log| log.id);
        let lineage = Lineage { former_cut, ..Lineage::new(id, history, input) };
        if !writes {
            return Ok(lineage);
        }
        let ttl = self.response_ttl.filter(|_| !matches!(continues, Continues::Conversation(_)));
        let session = CacheSession { needs_server: true, ..CacheSession::stored(id.to_string(), ttl) };
        let cache = Arc::clone(&self.cache);
        let tenant = Arc::clone(&access.tenant);
        let logs = OnceCell::new_with(logs);
        let writer = LogWriter { cache, tenant, logs, id, extended, continues, is_stored, ttl };
        Ok(Lineage { sessions: Some([session.clone(), session]), writer: Some(Box::new(writer)), ..lineage })
    }
}

#[async_trait]
impl TurnWriter for LogWriter {
    async fn prepare(&self) -> Result<()> {
        self.logs().await.map(drop)
    }

    async fn commit(&self, turn: Arc<Finished>) -> Result<String> {
        let written = self.write(&turn).await;
        let session = self.id.to_string();
        // The conversation was deleted during the answer, whose end makes the engine store its session again.
        if written.as_ref().is_err_and(ApiError::is_not_found) {
            self.cache.forget(&self.tenant, &session).await;
        }
        written.map(|()| session).map_err(|error| unknown_source(&self.continues, error))
    }
}

impl LogWriter {
    async fn logs(&self) -> Result<&Logs> {
        self.logs.get_or_try_init(|| Logs::open(&self.tenant)).await
    }

    async fn write(&self, turn: &Finished) -> Result<()> {
        let logs = self.logs().await?;
        let (history, input) = turn.items.split_at(turn.first_input);
        let input = input.to_vec();
        let output = turn.output.clone();
        let mut head = Box::new(ResponseHead {
            id: turn.id.clone(),
            parent: None,
            fields: turn.fields.clone(),
            settings: Settings::Own(turn.settings.clone()),
            first_seen: (turn.cut > 0).then(|| turn.items[turn.cut].id.clone()),
        });
        let Some(log) = &self.extended else {
            return logs
                .create(self.id, self.ttl, &Record::Response { head, inherited: history.to_vec(), input, output })
                .await;
        };
        if !self.is_stored {
            return logs.append(log, &Record::Items([input, output].concat())).await;
        }
        head.parent = previous(&log.history, &self.continues).map(|response| response.head.id.clone());
        if let Some((holder, former)) =
            turn_before(&log.history, &self.continues).and_then(|turn| log.history.settings_of(turn))
            && *former == turn.settings
        {
            head.settings = Settings::SameAs(holder.to_owned());
        }
        logs.append(log, &Record::Response { head, inherited: Vec::new(), input, output }).await
    }
}

async fn read(access: &Access, id: Option<LogId>) -> Result<Option<(Logs, Log)>> {
    let Some(id) = id else { return Ok(None) };
    let logs = Logs::open(&access.tenant).await?;
    Ok(logs.read(id, &access.memory).await?.map(|log| (logs, log)))
}

async fn read_conversation(access: &Access, id: &str) -> Result<(Logs, Log)> {
    let found = read(access, LogId::of_conversation(id)).await?;
    found.filter(|(_, log)| log.history.conversation.is_some()).ok_or_else(|| ApiError::not_found("Conversation", id))
}

async fn read_response(access: &Access, id: &str) -> Result<(Logs, Log)> {
    let found = read(access, LogId::of_member(id)).await?;
    found.filter(|(_, log)| log.history.response(id).is_some()).ok_or_else(|| ApiError::not_found("Response", id))
}

async fn read_source(access: &Access, source: &Continues) -> Result<Option<(Logs, Log)>> {
    match source {
        Continues::Nothing => Ok(None),
        Continues::Conversation(id) => read_conversation(access, id).await.map(Some),
        Continues::Response(id) => read_response(access, id).await.map(Some),
    }
}

fn head(log: &Log) -> Result<ConversationHead> {
    log.history.conversation.clone().ok_or_else(|| ApiError::not_found("Conversation", &log.id.to_string()))
}

fn item<'a>(log: &'a Log, id: &str) -> Result<&'a Item> {
    log.history.items().into_iter().find(|item| item.id == id).ok_or_else(|| ApiError::not_found("Item", id))
}

fn previous<'a>(history: &'a History, continues: &Continues) -> Option<&'a StoredResponse> {
    if let Continues::Response(id) = continues { history.response(id) } else { None }
}

fn turn_before<'a>(history: &'a History, continues: &Continues) -> Option<&'a StoredResponse> {
    previous(history, continues).or_else(|| history.last_response())
}

//! Reads what a response continues, and stores the response where its successors will find it.
//!
//! | the request continues | the response is stored in |
//! |---|---|
//! | nothing | a new log |
//! | a conversation, or the last response of a log | that log |
//! | a response that has a successor, or is part of a conversation | a new log, with a copy of the history |
//!
//! The copy keeps a log short however many branches begin at one response, and lets each branch expire by itself.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value};

use super::request::Continues;
use super::{Caller, Gateway, conversations};
use crate::error::{ApiError, Result};
use crate::ids::LogId;
use crate::item::Item;
use crate::store::{History, Log, Logs, Record, ResponseHead, Settings, StoredResponse};
use crate::turn::{CacheSession, Turn};

pub struct Lineage {
    /// The log of the new response.
    pub id: LogId,
    /// `None`: the request continues nothing.
    source: Option<(Logs, Log)>,
    previous_response: Option<String>,
    is_stored: bool,
    ttl: Option<Duration>,
}

/// A response that is complete.
pub struct Finished {
    pub id: String,
    pub fields: Map<String, Value>,
    pub settings: Map<String, Value>,
    pub cut: Option<String>,
    pub input: Vec<Item>,
    pub output: Vec<Item>,
}

impl Lineage {
    pub async fn read(gateway: &Gateway, caller: &Caller, continues: &Continues, is_stored: bool) -> Result<Self> {
        let preload = |id: Option<LogId>| {
            let session = id.map(|id| CacheSession { id: id.to_string(), is_stored: true, ttl: None });
            gateway.cache.preload(&Turn {
                tenant: Arc::clone(&caller.tenant),
                session,
                kind: RequestKind::Unspecified,
            });
        };
        let new =
            Self { id: LogId::random(), source: None, previous_response: None, is_stored, ttl: gateway.response_ttl };
        let lineage = match continues {
            Continues::Nothing => return Ok(new),
            Continues::Conversation(id) => {
                preload(LogId::of_conversation(id));
                let (logs, log) = conversations::read(caller, id).await.map_err(|error| match error.code {
                    "not_found" => error.at("conversation"),
                    _ => error,
                })?;
                Self { id: log.id, source: Some((logs, log)), ttl: None, ..new }
            }
            Continues::Response(id) => {
                preload(LogId::of_member(id));
                let (logs, log) = read_response(caller, id).await?.ok_or_else(|| unknown_previous(id))?;
                let is_branch = log.history.conversation.is_some() || log.history.is_continued(id);
                let target = if is_branch || !is_stored { new.id } else { log.id };
                Self { id: target, source: Some((logs, log)), previous_response: Some(id.clone()), ..new }
            }
        };
        if let Some((_, log)) = lineage.extended() {
            gateway.check_growth(log)?;
        }
        Ok(lineage)
    }

    /// Returns the items that precede the input.
    pub fn history(&self) -> Vec<&Item> {
        match (&self.source, self.previous()) {
            (_, Some((history, previous))) => [history.input_of(previous), history.output_of(previous)].concat(),
            (Some((_, log)), None) => log.history.items(),
            (None, None) => Vec::new(),
        }
    }

    /// Returns the first item that the model saw in the turn before, if that was truncated.
    pub fn former_cut(&self) -> Option<&str> {
        self.turn_before()?.1.head.first_seen.as_deref()
    }

    pub fn session(&self) -> Option<CacheSession> {
        self.writes().then(|| CacheSession { id: self.id.to_string(), is_stored: true, ttl: self.ttl })
    }

    /// Returns the logs if the response will be written. It finds out that KVKeep is down before the engine's work is wasted.
    pub async fn logs(&self, caller: &Caller) -> Result<Option<Logs>> {
        match &self.source {
            _ if !self.writes() => Ok(None),
            Some((logs, _)) => Ok(Some(logs.clone())),
            None => Logs::open(&caller.tenant).await.map(Some),
        }
    }

    /// Returns when the response is durable.
    pub async fn store(&self, logs: &Logs, finished: Finished) -> Result<()> {
        let Finished { id, fields, settings, cut, input, output } = finished;
        let mut head =
            Box::new(ResponseHead { id, parent: None, fields, settings: Settings::Own(settings), first_seen: cut });
        let Some((_, log)) = self.extended() else {
            let inherited = self.history().into_iter().cloned().collect();
            return logs.create(self.id, self.ttl, &Record::Response { head, inherited, input, output }).await;
        };
        if !self.is_stored {
            return logs.append(log, &Record::Items([input, output].concat())).await;
        }
        head.parent.clone_from(&self.previous_response);
        if let Some((holder, former)) = self.turn_before().and_then(|(history, turn)| history.settings_of(turn))
            && matches!(&head.settings, Settings::Own(settings) if settings == former)
        {
            head.settings = Settings::SameAs(holder.to_owned());
        }
        let appended = logs.append(log, &Record::Response { head, inherited: Vec::new(), input, output }).await;
        appended.map_err(|error| match &self.previous_response {
            Some(previous) if error.code == "not_found" => unknown_previous(previous),
            _ => error,
        })
    }

    /// A conversation gets its items even from a response with `store=false`.
    fn writes(&self) -> bool {
        self.is_stored || self.extended().is_some()
    }

    fn extended(&self) -> Option<&(Logs, Log)> {
        self.source.as_ref().filter(|(_, log)| log.id == self.id)
    }

    fn previous(&self) -> Option<(&History, &StoredResponse)> {
        let history = &self.source.as_ref()?.1.history;
        Some((history, history.response(self.previous_response.as_ref()?)?))
    }

    fn turn_before(&self) -> Option<(&History, &StoredResponse)> {
        let history = &self.source.as_ref()?.1.history;
        self.previous().or_else(|| Some((history, history.last_response()?)))
    }
}

/// Returns the log that holds a response.
pub async fn read_response(caller: &Caller, id: &str) -> Result<Option<(Logs, Log)>> {
    let Some(log) = LogId::of_member(id) else { return Ok(None) };
    let logs = Logs::open(&caller.tenant).await?;
    let log = logs.read(log, &caller.memory).await?.filter(|log| log.history.response(id).is_some());
    Ok(log.map(|log| (logs, log)))
}

fn unknown_previous(id: &str) -> ApiError {
    let error = ApiError::not_found("Previous response", id).at("previous_response_id");
    ApiError { status: axum::http::StatusCode::BAD_REQUEST, code: "previous_response_not_found", ..error }
}

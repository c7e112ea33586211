//! Hides how engines differ in a streamed chat completion: with each of them, a prompt that does not fit fails before the answer begins.
//!
//! SGLang's scheduler refuses requests within a stream that has the status 200. For Responses, the gateway waits for
//! the first event, and treats an error there like any other refusal:
//!
//! | SGLang reports | reply |
//! |---|---|
//! | a prompt beyond its context or its KV memory | 400 `context_length_exceeded`, on which truncation and compaction act |
//! | another invalid request | 400 `invalid_value` |
//! | a full queue | 503 `engine_busy` |
//! | an error after the answer has begun | the turn fails, and is not stored |

mod kind;
mod lengths;
mod ollama;
mod unstreamed;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use kvkeep_client::Client;
use parking_lot::Mutex;
use serde_json::{Map, Value};

use self::kind::EngineKind;
use self::lengths::Lengths;
use super::streams::{self, DONE, Lines};
use crate::args::Args;
use crate::engine::{Engine, next_chunk, refusal, serialized};
use crate::error::{ApiError, Result};
use crate::report::Report;

pub const CHAT_ROUTE: &str = "/v1/chat/completions";
/// SGLang and Ollama send their first event with the headers, also through a router. Others send it after the prompt is computed, for which
/// the client's first event should not wait.
const FIRST_EVENT_WITHIN: Duration = Duration::from_millis(250);
/// Time between two attempts to reach an engine that is starting.
const RETRY_AFTER: Duration = Duration::from_millis(500);

pub struct Dialect {
    engine: Engine,
    kvkeep: Client,
    kind: Mutex<Option<EngineKind>>,
    has_slot_dir: bool,
    max_line_bytes: u64,
}

impl Dialect {
    /// Logs what the engine is as soon as it answers.
    pub fn start(args: &Args, engine: Engine, kvkeep: Client) -> Arc<Self> {
        let has_slot_dir = args.llama.slot_dir.is_some();
        let max_line_bytes = args.limits.max_body_bytes;
        let dialect = Arc::new(Self { engine, kvkeep, kind: Mutex::default(), has_slot_dir, max_line_bytes });
        let this = Arc::clone(&dialect);
        tokio::spawn(async move {
            while this.kind().is_none() {
                match EngineKind::of(&this.engine).await {
                    Ok(kind) => this.note(kind),
                    Err(_) => tokio::time::sleep(RETRY_AFTER).await,
                }
            }
        });
        dialect
    }

    fn kind(&self) -> Option<EngineKind> {
        *self.kind.lock()
    }

    pub fn lengths<'a>(&'a self, report: &'a Report) -> Lengths<'a> {
        Lengths { engine: &self.engine, kind: self.kind(), report }
    }

    fn note(&self, kind: EngineKind) {
        if self.kind.lock().replace(kind) != Some(kind) {
            tokio::spawn(kind.announce(self.engine.clone(), self.kvkeep.clone(), self.has_slot_dir));
        }
    }

    /// Returns the answer once the engine has accepted the request. Another engine may have taken its address since the last one.
    pub async fn chat(&self, body: Map<String, Value>, report: &Report) -> Result<Chunks> {
        if self.kind() == Some(EngineKind::Ollama) {
            if EngineKind::of_ollama(&self.engine).await? == Some(EngineKind::Ollama) {
                return self.ask_ollama(body, report).await;
            }
            self.note(EngineKind::of(&self.engine).await?);
        }
        if self.engine.is_llama_server() && unstreamed::is_needed(&body) {
            return self.ask_unstreamed(body, report).await;
        }
        // The text takes much less memory than its tree during the wait.
        let json = serialized(body)?;
        let chunks = self.read(self.post(CHAT_ROUTE, json.clone(), report).await?).await?;
        if chunks.first.as_ref().is_some_and(|(chunk, _)| chunk["system_fingerprint"] == ollama::FINGERPRINT) {
            let kind = EngineKind::of_ollama(&self.engine).await?.unwrap_or(EngineKind::ForgetfulOllama);
            self.note(kind);
            if kind == EngineKind::Ollama {
                drop(chunks);
                let body = serde_json::from_slice(&json).map_err(|error| ApiError::engine(error.to_string()))?;
                return self.ask_ollama(body, report).await;
            }
        }
        Ok(chunks)
    }

    /// Begins to read a successful reply. Fails if its first event is a refusal.
    pub async fn read(&self, reply: reqwest::Response) -> Result<Chunks> {
        let mut chunks = Chunks::new(reply, self.max_line_bytes, None);
        let patience = if self.kind() == Some(EngineKind::Sglang) { Duration::MAX } else { FIRST_EVENT_WITHIN };
        tokio::time::timeout(patience, chunks.await_first()).await.unwrap_or(Ok(()))?;
        Ok(chunks)
    }

    async fn ask_ollama(&self, body: Map<String, Value>, report: &Report) -> Result<Chunks> {
        let reply = self.post(ollama::ROUTE, serialized(ollama::request(body.into())?)?, report).await?;
        Ok(Chunks::new(reply, self.max_line_bytes, Some(ollama::NativeAnswer::default())))
    }

    async fn ask_unstreamed(&self, mut body: Map<String, Value>, report: &Report) -> Result<Chunks> {
        body.retain(|name, _| name != "stream" && name != "stream_options");
        let mut chunk = self.engine.json(self.post(CHAT_ROUTE, serialized(body)?, report).await?).await?;
        if let Some(Value::Object(choice)) = chunk.pointer_mut("/choices/0") {
            unstreamed::into_delta(choice);
        }
        let nothing_more = axum::http::Response::new("").into();
        Ok(Chunks { first: Some((chunk, 0)), ..Chunks::new(nothing_more, self.max_line_bytes, None) })
    }

    async fn post(&self, route: &str, json: Bytes, report: &Report) -> Result<reqwest::Response> {
        self.engine.accepted(self.engine.post_json(route, json, report.headers.clone()).await?).await
    }
}

/// The chunks of a chat completion. Dropping them cancels the request.
pub struct Chunks {
    reply: reqwest::Response,
    lines: Lines,
    unread: VecDeque<Vec<u8>>,
    first: Option<(Value, usize)>,
    ollama: Option<ollama::NativeAnswer>,
}

impl Chunks {
    fn new(reply: reqwest::Response, max_line_bytes: u64, ollama: Option<ollama::NativeAnswer>) -> Self {
        Self { reply, lines: Lines::new(max_line_bytes), unread: VecDeque::new(), first: None, ollama }
    }

    /// Returns a chunk that has arrived already, and its size in bytes.
    pub fn arrived(&mut self) -> Result<Option<(Value, usize)>> {
        if self.first.is_some() {
            return Ok(self.first.take());
        }
        while let Some(line) = self.unread.pop_front() {
            let data = if self.ollama.is_some() { Some(line.trim_ascii()) } else { streams::data(&line) };
            let Some(data) = data.filter(|data| !data.is_empty() && *data != DONE) else { continue };
            let mut chunk: Value = serde_json::from_slice(data)
                .map_err(|error| ApiError::engine(format!("The engine sent an event that is no JSON: {error}.")))?;
            if let Some(error) = error_in(&chunk) {
                return Err(error);
            }
            if let Some(reason @ ("abort" | "error")) = chunk["choices"][0]["finish_reason"].as_str() {
                return Err(ApiError::engine(format!("The engine has given up its answer ({reason}).")));
            }
            if let Some(answer) = &mut self.ollama {
                chunk = answer.chunk(&chunk);
            }
            return Ok(Some((chunk, data.len())));
        }
        Ok(None)
    }

    /// Waits for further bytes. Returns false at the end.
    pub async fn receive(&mut self) -> Result<bool> {
        let Some(bytes) = next_chunk(&mut self.reply).await? else { return Ok(false) };
        self.unread.extend(self.lines.push(&bytes)?);
        Ok(true)
    }

    async fn await_first(&mut self) -> Result<()> {
        while self.first.is_none() && self.receive().await? {
            self.first = self.arrived()?;
        }
        Ok(())
    }
}

/// Returns the error that an event of a stream reports. Its `code` is the status that a plain reply would have had.
pub fn error_in(chunk: &Value) -> Option<ApiError> {
    let error = chunk.get("error").filter(|error| !error.is_null())?;
    let status = error["code"].as_u64().and_then(|code| StatusCode::from_u16(code.try_into().ok()?).ok());
    Some(refusal(status.unwrap_or(StatusCode::BAD_GATEWAY), chunk))
}

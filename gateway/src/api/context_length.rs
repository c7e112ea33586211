//! Checks that a prompt leaves room for its answer.
//!
//! An engine accepts a prompt that barely fits, and cuts off the answer at the end of the context. A stream cannot be taken back by then, so
//! the gateway compares the lengths beforehand. If the engine does not name its context, the first answer that is cut off reveals it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Map, Value};

use super::generation::{ChatClient, Generation};
use super::output::Output;
use super::prompt;
use crate::error::{ApiError, CONTEXT_EXCEEDED, Result};
use crate::ids;
use crate::item::ItemBody;

/// The most room for an answer without `max_output_tokens`.
const MAX_DEFAULT_ROOM: u64 = 4096;
/// What a chat template may add by itself, such as a default system prompt.
const TEMPLATE_TOKENS: u64 = 512;
/// Engines end an answer up to this many tokens before the end of their context.
const UNUSED_TOKENS: u64 = 8;
/// A prompt with more bytes for each token of the context is not worth tokenizing, since the engine will refuse it.
const MAX_TOKEN_BYTES: u64 = 32;
/// The engine can be restarted with a longer context, which a shortened prompt would never reveal.
const OBSERVED_FOR: Duration = Duration::from_secs(3600);
const MAX_OBSERVED: usize = 4096;
const MAX_FILLER_TOKENS: u64 = 1 << 20;

/// The lengths at which answers were cut off, for each tenant and model.
#[derive(Default)]
pub struct ObservedContexts(Mutex<HashMap<String, (u64, Instant)>>);

impl ObservedContexts {
    fn key(chat_client: &ChatClient) -> String {
        ids::of_tenant(chat_client.access.tenant.name.as_deref().unwrap_or_default(), chat_client.model())
    }

    fn get(&self, chat_client: &ChatClient) -> Option<u64> {
        let (tokens, since) = *self.0.lock().get(&Self::key(chat_client))?;
        (since.elapsed() < OBSERVED_FOR).then_some(tokens)
    }

    fn set(&self, chat_client: &ChatClient, tokens: u64) {
        let mut all = self.0.lock();
        all.retain(|_, (_, since)| since.elapsed() < OBSERVED_FOR);
        if all.len() < MAX_OBSERVED {
            all.insert(Self::key(chat_client), (tokens, Instant::now()));
        }
    }
}

/// The length of the model's context in tokens, if it is known.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Context(pub Option<u64>);

impl Context {
    pub async fn of(chat_client: &ChatClient) -> Self {
        let gateway = &chat_client.gateway;
        let named =
            gateway.dialect.lengths(&chat_client.turn.report).context(chat_client.model(), &gateway.cache).await;
        Self(named.into_iter().chain(gateway.contexts.get(chat_client)).filter(|tokens| *tokens > 0).min())
    }

    /// Fails if the prompt leaves too little room, and otherwise returns that room, if it is known.
    pub async fn check(
        self,
        chat_client: &ChatClient,
        bodies: &[&ItemBody],
        leading_bytes: usize,
    ) -> Result<Option<u64>> {
        let Some(context) = self.0 else { return Ok(None) };
        let body = chat_client.body(chat_client.messages(bodies));
        let json_bytes = |name: &str| body.get(name).map_or(0, |value| value.to_string().len() as u64);
        let tool_bytes = json_bytes("tools");
        let bytes = json_bytes("messages") + tool_bytes;
        let has_images = body["messages"].as_array().is_some_and(|all| all.iter().any(|it| it["content"].is_array()));
        let most = room(chat_client, context);
        let mut tokens = None;
        if !has_images {
            // No token is shorter than a byte.
            if bytes + TEMPLATE_TOKENS <= context - most {
                return Ok(Some(most));
            }
            if bytes / MAX_TOKEN_BYTES < context {
                tokens = chat_client.gateway.dialect.lengths(&chat_client.turn.report).prompt(&body).await;
            }
        }
        if tokens.is_none() {
            tokens = count_by_request(chat_client, body).await?;
        }
        let Some(tokens) = tokens else { return Ok(None) };
        let fixed_bytes =
            tool_bytes + (leading_bytes + chat_client.instructions.as_ref().map_or(0, String::len)) as u64;
        let room = room(chat_client, context.saturating_sub(tokens.saturating_mul(fixed_bytes) / bytes));
        if tokens.saturating_add(room + UNUSED_TOKENS) > context {
            return Err(exceeded(format!(
                "A prompt of {tokens} tokens leaves no room for {room} in a context of {context}."
            )));
        }
        Ok(Some(room))
    }

    /// Whether the end of the context has cut off this answer to `messages`. If so, its length is known from then on.
    pub async fn has_cut_off(&mut self, chat_client: &ChatClient, mut messages: Vec<Value>, output: &Output) -> bool {
        let Some(written) = output.usage["output_tokens"].as_u64() else { return false };
        if !output.has_reached_limit() || written >= chat_client.max_tokens().unwrap_or(u64::MAX).min(MAX_FILLER_TOKENS)
        {
            return false;
        }
        let total = output.total_tokens();
        if self.0.is_some_and(|context| total.saturating_add(UNUSED_TOKENS) >= context) {
            return true;
        }
        // An engine can also have its own limit for answers, in which case it accepts a prompt of this length.
        // Filler stands for the answer, of which the engine may have withheld a part, such as an unfinished call.
        prompt::add_note(&mut messages, &" and".repeat((written + 4 * UNUSED_TOKENS) as usize));
        let mut chat_client = chat_client.clone();
        chat_client.leave_history();
        let is_full = count_by_request(&chat_client, chat_client.body(messages)).await.is_err();
        if is_full && total > 0 {
            tracing::info!("an answer was cut off at {total} tokens, which is taken as the length of the context");
            chat_client.gateway.contexts.set(&chat_client, total);
            self.0 = Some(total);
        }
        is_full
    }
}

/// Returns the tokens to reserve for an answer, out of those that the leading instructions leave `free`.
pub fn room(chat_client: &ChatClient, free: u64) -> u64 {
    // Many clients always send the same high limit, which must not displace the whole history.
    match chat_client.max_tokens() {
        Some(limit) if limit < free => limit.min(free / 4 * 3),
        _ => MAX_DEFAULT_ROOM.min(free / 4),
    }
}

pub fn is_too_long<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.code == CONTEXT_EXCEEDED)
}

pub fn exceeded(message: String) -> ApiError {
    ApiError { code: CONTEXT_EXCEEDED, ..ApiError::invalid("input", message) }
}

/// Asks for one token, after which the engine has the prompt in its cache. Fails only if the prompt is too long.
async fn count_by_request(chat_client: &ChatClient, mut body: Map<String, Value>) -> Result<Option<u64>> {
    body.insert("max_tokens".to_owned(), 1.into());
    body.shift_remove("min_tokens");
    match async { Generation::start(chat_client, body, None).await?.prompt_tokens().await }.await {
        Err(error) if error.code != CONTEXT_EXCEEDED => Ok(None),
        counted => counted,
    }
}

//! Replaces a history by the model's own summary of it.
//!
//! A compaction item carries, encrypted, all that later prompts need: the leading instructions and the tools, the summary, and a question or
//! calls that still wait for an answer. It therefore needs no stored state, and a client can drop whatever precedes it.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use super::fields::{self, Fields};
use super::generation::ChatClient;
use super::request::ResponseRequest;
use super::summary::{self, Length, MIN_TOKENS};
use super::visible::Visible;
use super::{Caller, Gateway, encrypted_content, input, prefill, unix_seconds};
use crate::error::{ApiError, Result, json_response};
use crate::ids::LogId;
use crate::item::{Item, ItemBody, ItemStatus, Speaker};
use crate::store::{Continues, Opening};
use crate::truncation;

/// A summary gets a quarter of the threshold, but no more than this, and twice as much when it is repeated.
const MAX_TOKENS: u64 = 2048;
/// What the route takes from the previous response, so that its prompt begins like those of the turns.
const INHERITED: [&str; 4] = ["instructions", "tools", "user", "safety_identifier"];

pub async fn route(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    gateway.scope(&caller.access)?;
    let items = input::parse("input", caller.body.shift_remove("input").filter(|input| !input.is_null()), true)?;
    let mut body = std::mem::take(&mut caller.body);
    let ResponseRequest { continues, cache: mut options, .. } =
        ResponseRequest::parse(Fields::new("", body.clone()), &gateway)?;
    if matches!(continues, Continues::Conversation(_)) {
        return Err(ApiError::unsupported("conversation", "this route for conversations. Use 'context_management'"));
    }
    let input = input::resolve(&gateway, &caller, items, &mut options.users).await?;
    let opening = Opening { continues, input, users: options.users, may_truncate: true, ..Opening::default() };
    let lineage = input::read_lineage(&gateway, &caller, "input", opening).await?;
    if let Some(id) = lineage.previous {
        let previous = gateway.store.response(&caller.access, id).await?;
        body.retain(|_, value| !value.is_null());
        for name in INHERITED {
            body.entry(name).or_insert_with(|| previous[name].clone());
        }
    }
    let mut request = ResponseRequest::parse(Fields::new("", body), &gateway)?;
    // The Agents SDK insists on the name of one of OpenAI's models here.
    let model = gateway.served_model(request.model.as_deref()).await?;
    let mut chat_client = ChatClient::new(&gateway, &caller, &model, request.chat, request.instructions, request.tools);
    chat_client.load_tools(&lineage.items, &request.settings)?;
    let id = lineage.id.new_member("resp");
    request.cache.users.quoted.extend(&lineage.users);
    chat_client.turn.session = request.cache.session_for_erasure(&gateway, &caller, &id).await;
    let length = summary_length(None, request.settings["max_output_tokens"].as_u64());
    let visible = Visible::new(&lineage.items.iter().collect::<Vec<_>>(), lineage.leading, lineage.cut);
    let Compacted { item, usage } =
        compact(&chat_client, lineage.id, &visible, first_open(&visible.bodies), length).await?;
    prefill::compaction(chat_client, &item);
    let output: Vec<_> =
        lineage.items.iter().filter(|item| item.speaker() == Some(Speaker::User)).chain([&item]).collect();
    Ok(json_response(
        &json!({"id": id, "object": "response.compaction", "created_at": unix_seconds(), "output": output, "usage": usage}),
    ))
}

/// `cap` is the `max_output_tokens` of a request whose only output is the summary.
pub fn summary_length(threshold: Option<u64>, cap: Option<u64>) -> Length {
    let tokens = threshold.map_or(MAX_TOKENS, |tokens| (tokens / 4).clamp(MIN_TOKENS, MAX_TOKENS));
    let cap = cap.unwrap_or(u64::MAX);
    Length { first: cap.min(tokens), second: cap.min(2 * tokens) }
}

pub struct Compacted {
    pub item: Item,
    /// The token counts of the last request to the engine.
    pub usage: Value,
}

/// Summarizes what precedes `open`, and carries the rest as it is.
pub async fn compact(
    chat_client: &ChatClient,
    log: LogId,
    visible: &Visible<'_>,
    open: usize,
    length: Length,
) -> Result<Compacted> {
    if visible.bodies.is_empty() {
        return Err(fields::missing("input"));
    }
    let summary = summary::summarize(chat_client, visible, open, length).await?;
    let mut carried = Vec::new();
    for (index, &body) in visible.bodies[..open].iter().enumerate() {
        if visible.is_lasting(index) && !carried.contains(body) {
            carried.push(body.clone());
        }
    }
    carried.push(summary.message);
    carried.extend(visible.bodies[open..].iter().copied().cloned());
    let mut item = Item::new(log, encrypted_content::seal(&chat_client.gateway.scope(&chat_client.access)?, carried)?);
    if !summary.is_complete {
        item.status = ItemStatus::Incomplete;
        tracing::warn!(
            "a summary was cut off twice, so later turns may lack facts: raise compact_threshold or the context, or use a model that \
             keeps to a requested length"
        );
    }
    Ok(Compacted { item, usage: summary.usage })
}

/// Returns where the items begin that wait for an answer, and must stay as they are.
pub fn first_open(bodies: &[&ItemBody]) -> usize {
    let Some(last) = bodies.iter().rposition(|body| body.is_from_model()) else {
        let question = truncation::last_question(bodies).filter(|question| question.start > 0);
        return question.map_or(bodies.len(), |question| question.start);
    };
    let results = bodies[last + 1..].iter().take_while(|body| body.is_result()).count();
    unanswered_step(bodies).unwrap_or_else(|| truncation::last_cut(bodies, last + 1 + results))
}

/// Returns where the model's last output begins, if one of its calls still lacks a result.
pub fn unanswered_step(bodies: &[&ItemBody]) -> Option<usize> {
    let last = bodies.iter().rposition(|body| body.is_from_model())?;
    let step = bodies[..last].iter().rposition(|body| !body.is_from_model())? + 1;
    let calls = bodies[step..].iter().filter(|body| body.is_call()).count();
    (calls > bodies[step..].iter().filter(|body| body.is_result()).count()).then_some(step)
}

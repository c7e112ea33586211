//! Replaces a history by the model's own summary of it.
//!
//! A compaction item carries, encrypted, all that later prompts need: the system and developer messages, the summary, and a question or
//! calls that still wait for an answer. It therefore needs no stored state, and a client can drop whatever precedes it.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use super::events::Events;
use super::fields::{self, Fields};
use super::generation::{Asker, Generation, Prompt};
use super::output::Output;
use super::request::ResponseRequest;
use super::{Caller, Gateway, input, prefill, prompt, sealed, unix_seconds};
use crate::error::{ApiError, CONTEXT_EXCEEDED, Result, json_response};
use crate::ids::LogId;
use crate::item::{Content, Item, ItemBody, Speaker};
use crate::store::{Continues, Opening};
use crate::truncation;

const TASK: &str = "Summarize this conversation for an assistant who will continue it and cannot read it. Keep the user's goals and \
    preferences, all names, numbers and facts, the decisions, the results of tools, and what remains to be done. Reply with the summary alone.";
const HEADING: &str = "Summary of our conversation so far:\n\n";
/// A summary gets a quarter of the threshold, within these bounds.
const MIN_TOKENS: u64 = 64;
const MAX_TOKENS: u64 = 2048;
/// What the route takes from the previous response, so that its prompt begins like those of the turns.
const INHERITED: [&str; 4] = ["instructions", "tools", "user", "safety_identifier"];

pub async fn route(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    gateway.scope(&caller.access)?;
    let items = input::parse("input", caller.body.shift_remove("input").filter(|input| !input.is_null()), true)?;
    let mut body = std::mem::take(&mut caller.body);
    let ResponseRequest { continues, cache: mut wish, .. } =
        ResponseRequest::parse(Fields::new("", body.clone()), &gateway)?;
    if matches!(continues, Continues::Conversation(_)) {
        return Err(ApiError::unsupported("conversation", "this route for conversations. Use 'context_management'"));
    }
    let input = input::resolve(&gateway, &caller, items, &mut wish.users).await?;
    let opening = Opening { continues, input, users: wish.users, may_truncate: true, ..Opening::default() };
    let lineage = input::read_lineage(&gateway, &caller, "input", opening).await?;
    if let Some(id) = lineage.previous {
        let previous = gateway.store.response(&caller.access, id).await?;
        body.retain(|_, value| !value.is_null());
        for name in INHERITED {
            body.entry(name).or_insert_with(|| previous[name].clone());
        }
    }
    let request = ResponseRequest::parse(Fields::new("", body), &gateway)?;
    // The Agents SDK insists on the name of one of OpenAI's models here.
    let model = gateway.served_model(request.model.as_deref()).await?;
    let mut asker = Asker::new(&gateway, &caller, &model, request.chat, request.instructions, request.tools);
    asker.equip(&lineage.items, &request.settings)?;
    let id = lineage.id.new_member("resp");
    asker.turn.session = request.cache.session_for_erasure(&gateway, &caller, &id).await;
    let tokens = summary_tokens(None, request.settings["max_output_tokens"].as_u64());
    let (body, usage) =
        compact(&asker, &truncation::kept(&lineage.items.iter().collect::<Vec<_>>(), lineage.cut), tokens).await?;
    let item = Item::new(lineage.id, body);
    prefill::compaction(asker, &item);
    let output: Vec<_> =
        lineage.items.iter().filter(|item| item.speaker() == Some(Speaker::User)).chain([&item]).collect();
    Ok(json_response(
        &json!({"id": id, "object": "response.compaction", "created_at": unix_seconds(), "output": output, "usage": usage}),
    ))
}

/// `cap` is the `max_output_tokens` of a request whose only output is the summary.
pub fn summary_tokens(threshold: Option<u64>, cap: Option<u64>) -> u64 {
    threshold.map_or(MAX_TOKENS, |tokens| (tokens / 4).clamp(MIN_TOKENS, MAX_TOKENS)).min(cap.unwrap_or(MAX_TOKENS))
}

/// Also returns the usage of the last request. A history that does not fit is summarized piece by piece.
pub async fn compact(asker: &Asker, items: &[&Item], mut tokens: u64) -> Result<(ItemBody, Value)> {
    let mut rest: Vec<_> = prompt::expanded(items).into_iter().map(|body| Item::unnamed(body.clone())).collect();
    if rest.is_empty() {
        return Err(fields::missing("input"));
    }
    let (mut asker, open) = (asker.clone(), rest.split_off(first_open(&rest)));
    let mut piece = rest.len();
    loop {
        let (summary, usage) = match summarize(&asker, &rest[..piece], tokens).await {
            Err(error) if error.code == CONTEXT_EXCEEDED => {
                // Pieces would replace the blocks of the history, which the deletion of its session must find.
                asker.turn.session.take_if(|session| !session.keeps_branches);
                match end_of_piece(&rest, piece / 2) {
                    shorter if shorter < piece => piece = shorter,
                    _ if tokens > MIN_TOKENS => (piece, tokens) = (rest.len(), MIN_TOKENS.max(tokens / 4)),
                    _ => return Err(error),
                }
                continue;
            }
            answer => answer?,
        };
        let mut carried = Vec::new();
        for body in prompt::expanded(&rest[..piece].iter().collect::<Vec<_>>()) {
            if body.is_instruction() && !carried.contains(body) {
                carried.push(body.clone());
            }
        }
        carried.push(ItemBody::text(Speaker::User, format!("{HEADING}{summary}")));
        if piece == rest.len() {
            carried.extend(open.into_iter().map(|item| item.body));
            return Ok((sealed::seal(&asker.gateway.scope(&asker.access)?, carried)?, usage));
        }
        rest.splice(..piece, [Item::unnamed(ItemBody::Compaction { encrypted_content: String::new(), carried })]);
        piece = end_of_piece(&rest, 2 * piece);
    }
}

/// Returns where the items begin that wait for an answer, and must stay as they are.
fn first_open(items: &[Item]) -> usize {
    let is_call = |item: &&Item| item.body.is_call();
    let is_result = |item: &&Item| item.body.is_result();
    let Some(last) = items.iter().rposition(|item| item.body.is_from_model()) else {
        let messages = items.iter().filter(|item| !item.body.is_instruction()).count();
        return items.len() - usize::from(messages > 1);
    };
    let step = items[..last].iter().rposition(|item| !item.body.is_from_model()).map_or(0, |index| index + 1);
    let results = items[last + 1..].iter().take_while(is_result).count();
    if step > 0 && items[step..].iter().filter(is_call).count() > results { step } else { last + 1 + results }
}

/// Returns the last boundary between steps up to `wanted`, or else the first one. A piece is more than the former summary.
fn end_of_piece(items: &[Item], wanted: usize) -> usize {
    let first = items.iter().take_while(|item| item.body.is_instruction() || item.body.is_compaction()).count();
    let inner = (first + 1..items.len()).filter(|index| truncation::begins_step(&items[index - 1], &items[*index]));
    inner.chain([items.len()]).reduce(|best, end| if end <= wanted { end } else { best }).unwrap_or(items.len())
}

/// The task follows the history, so that the engine has all but the task in its cache.
async fn summarize(asker: &Asker, items: &[Item], tokens: u64) -> Result<(String, Value)> {
    let (mut asker, mut items) = (asker.for_text(tokens), items.to_vec());
    // Reasoning could use up the tokens.
    if let Value::Object(options) = asker.chat.entry("chat_template_kwargs").or_insert_with(|| json!({})) {
        options.insert("enable_thinking".to_owned(), false.into());
    }
    match items.last_mut().map(|item| &mut item.body) {
        Some(ItemBody::Message { role: Speaker::User, content }) => {
            content.push(Content::InputText { text: TASK.to_owned() })
        }
        _ => items.push(Item::unnamed(ItemBody::text(Speaker::User, TASK.to_owned()))),
    }
    let mut output = Output::new(LogId::random(), Events::default(), asker.gateway.limits.max_body_bytes);
    let generation =
        Generation::start(&mut asker, Prompt { items: items.iter().collect(), ..Prompt::default() }).await?;
    generation.read(&asker.gateway, &mut output, None).await?;
    output.close_all();
    if output.cut_off().is_some() && output.usage["output_tokens"].as_u64().is_some_and(|count| count < tokens) {
        return Err(ApiError {
            code: CONTEXT_EXCEEDED,
            ..ApiError::invalid("input", "The context leaves no space for a summary.")
        });
    }
    let summary: String = output
        .items
        .iter()
        .filter(|item| item.speaker().is_some())
        .flat_map(|item| item.body.parts())
        .filter_map(Content::text)
        .collect();
    match summary.trim() {
        "" => Err(ApiError::engine("The model has written no summary, so the history stays as it is.")),
        summary => Ok((summary.to_owned(), output.usage)),
    }
}

//! Lets the engine answer a history.

use axum::http::StatusCode;
use serde_json::{Map, Value};

use super::output::Output;
use super::restriction::Restriction;
use super::streams::{self, BodyWriter, DONE, Lines};
use super::{Gateway, prompt, truncation};
use crate::cache::RunningTurn;
use crate::engine::{next_chunk, refusal};
use crate::error::{ApiError, CONTEXT_EXCEEDED, Result};
use crate::item::Item;
use crate::turn::{Ending, Turn};

const ROUTE: &str = "/v1/chat/completions";

pub struct Prompt<'a> {
    /// The request without its messages.
    pub chat: Map<String, Value>,
    pub instructions: Option<&'a str>,
    pub items: Vec<&'a Item>,
    pub may_truncate: bool,
    /// The first item that the model saw in the last turn, if that was truncated.
    pub former_cut: Option<&'a str>,
    pub restriction: Option<Restriction>,
}

/// A request that the engine has accepted. Dropping it cancels the request.
pub struct Generation {
    reply: reqwest::Response,
    running: RunningTurn,
    lines: Lines,
    must_call: bool,
    /// With the request that is repeated if the model violates it.
    restriction: Option<(Restriction, Turn, Map<String, Value>)>,
    /// The first item that the model sees, if the history was truncated.
    pub cut: Option<String>,
}

impl Generation {
    /// Only the engine knows whether a prompt fits, so a history is shortened until it is accepted.
    pub async fn start(gateway: &Gateway, turn: &Turn, prompt: Prompt<'_>) -> Result<Self> {
        let (items, mut cut) = (&prompt.items, 0);
        loop {
            let mut body = prompt.chat.clone();
            body.insert("messages".into(), prompt::messages(prompt.instructions, &truncation::kept(items, cut)).into());
            let copy = prompt.restriction.as_ref().map(|_| body.clone());
            match Self::send(gateway, turn, body).await {
                Ok(sent) => {
                    let restriction = prompt.restriction.zip(copy).map(|(allowed, body)| (allowed, turn.clone(), body));
                    return Ok(Self { restriction, cut: (cut > 0).then(|| items[cut].id.clone()), ..sent });
                }
                Err(error) if error.code == CONTEXT_EXCEEDED && prompt.may_truncate => {
                    cut = truncation::next_cut(items, cut, prompt.former_cut).ok_or(error)?;
                }
                Err(error) if error.code == CONTEXT_EXCEEDED => {
                    let message =
                        format!("{} (With truncation=\"auto\", the oldest turns are left out.)", error.message);
                    return Err(ApiError { message, ..error });
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn send(gateway: &Gateway, turn: &Turn, mut body: Map<String, Value>) -> Result<Self> {
        let Gateway { engine, cache, limits, .. } = gateway;
        let running = cache.begin(turn, ROUTE, &mut body).await;
        let reply = engine.accepted(engine.post(ROUTE, &body).await?).await?;
        let must_call = body.get("tool_choice").is_some_and(|choice| choice != "auto" && choice != "none");
        Ok(Self { reply, running, lines: Lines::new(limits.max_body_bytes), must_call, restriction: None, cut: None })
    }

    /// Reads the answer to its end, and sends its events to the client.
    pub async fn read(mut self, gateway: &Gateway, output: &mut Output, client: Option<&BodyWriter>) -> Result<()> {
        loop {
            if let (Some(events), Some(client)) = (output.events.take(), client) {
                client.write(events).await;
            }
            let Some(chunk) = next_chunk(&mut self.reply).await? else { break };
            for line in self.lines.push(&chunk)? {
                let Some(data) = streams::data(&line).filter(|data| *data != DONE) else { continue };
                let mut chunk: Value = serde_json::from_slice(data)
                    .map_err(|error| ApiError::engine(format!("The engine sent an event that is no JSON: {error}.")))?;
                if !chunk["error"].is_null() {
                    return Err(refusal(StatusCode::BAD_GATEWAY, &chunk));
                }
                if let Some(reason @ ("abort" | "error")) = chunk["choices"][0]["finish_reason"].as_str() {
                    return Err(ApiError::engine(format!("The engine has given up its answer ({reason}).")));
                }
                self.running.observe(&mut chunk);
                if let Some((allowed, turn, mut body)) = self.restriction.take_if(|(it, ..)| it.is_violated_by(&chunk))
                {
                    // This frees the engine's slot.
                    drop(self);
                    body.insert("tools".to_owned(), allowed.functions.into());
                    self = Self::send(gateway, &turn, body).await?;
                    break;
                }
                let passed = match &mut self.restriction {
                    Some((allowed, ..)) => allowed.hold(chunk, data.len(), gateway.limits.max_body_bytes as usize)?,
                    None => Some(chunk),
                };
                passed.iter().try_for_each(|chunk| output.add(chunk))?;
            }
        }
        self.restriction.iter().flat_map(|(allowed, ..)| &allowed.held).try_for_each(|chunk| output.add(chunk))?;
        if !output.is_finished() {
            return Err(ApiError::engine("The engine's stream has ended before its answer."));
        }
        self.running.end(output.ending());
        if self.must_call && output.ending() == Ending::Answer && output.cut_off().is_none() {
            let message = "The engine has ignored 'tool_choice'. Check that the model's chat template supports tools.";
            return Err(ApiError::invalid("tool_choice", message));
        }
        Ok(())
    }
}

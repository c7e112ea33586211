//! Sends a history to the engine as a chat completion, and reads the answer.
//!
//! One turn can take several requests, for example to count tokens or to write a summary. A [`ChatClient`] holds the
//! settings that they share, and a [`Generation`] is one running request.

use std::sync::Arc;

use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value};

use super::dialect::{CHAT_ROUTE, Chunks};
use super::events::Events;
use super::output::Output;
use super::streams::BodyWriter;
use super::tools::restriction::Restriction;
use super::tools::{Toolbox, choice};
use super::visible::Visible;
use super::{Caller, Gateway, prompt};
use crate::cache::RunningTurn;
use crate::error::{ApiError, Result};
use crate::ids::LogId;
use crate::item::{Item, ItemBody};
use crate::store::Access;
use crate::turn::{Ending, Turn};

/// The parameters of a chat completion on which the tokens and the cache of its prompt depend.
const PROMPT_PARAMETERS: [&str; 4] = ["model", "cache_salt", "chat_template_kwargs", "reasoning_effort"];

/// All that a request to the engine needs, apart from its items.
#[derive(Clone)]
pub struct ChatClient {
    pub gateway: Arc<Gateway>,
    pub access: Access,
    pub turn: Turn,
    /// The request without its messages and tools.
    pub chat: Map<String, Value>,
    pub instructions: Option<String>,
    pub tools: Arc<Toolbox>,
}

impl ChatClient {
    pub fn new(
        gateway: &Arc<Gateway>,
        caller: &Caller,
        model: &str,
        mut chat: Map<String, Value>,
        instructions: Option<String>,
        tools: Toolbox,
    ) -> Self {
        chat.insert("model".to_owned(), model.into());
        caller.isolate(&mut chat);
        let tenant = Arc::clone(&caller.access.tenant);
        let report = Arc::clone(&caller.report);
        let turn = Turn { tenant, report, session: None, kind: RequestKind::Unspecified };
        Self {
            gateway: Arc::clone(gateway),
            access: caller.access.clone(),
            turn,
            chat,
            instructions,
            tools: Arc::new(tools),
        }
    }

    /// Adds the tools that a history brings, and applies the request's choice among all tools.
    pub fn load_tools(&mut self, items: &[Item], settings: &Map<String, Value>) -> Result<Option<Restriction>> {
        Arc::make_mut(&mut self.tools).load(&Visible::new(&items.iter().collect::<Vec<_>>(), 0, 0).bodies);
        let (choice, restriction) =
            choice::translate(&settings["tool_choice"], &self.tools, self.gateway.cache.engine_takes_named_tool())?;
        if self.has_tools() {
            self.chat.insert("tool_choice".to_owned(), choice);
            self.chat.insert("parallel_tool_calls".to_owned(), settings["parallel_tool_calls"].clone());
        }
        Ok(restriction)
    }

    pub fn has_tools(&self) -> bool {
        !self.tools.all().is_empty()
    }

    /// Stands for all that precedes the items in the prompt.
    pub fn preamble(&self) -> String {
        serde_json::to_string(&(
            &self.instructions,
            self.tools.declared(),
            PROMPT_PARAMETERS.map(|name| self.chat.get(name)),
        ))
        .unwrap_or_default()
    }

    /// Returns a client that asks for plain text of at most this length, after the same preamble.
    pub fn for_text(&self, tokens: u64) -> Self {
        let mut chat_client = self.clone();
        chat_client.chat.retain(|name, _| {
            PROMPT_PARAMETERS.contains(&name.as_str())
                || ["stream", "stream_options", "temperature", "seed"].contains(&name.as_str())
        });
        chat_client.chat.insert("max_tokens".to_owned(), tokens.into());
        if chat_client.has_tools() {
            chat_client.chat.insert("tool_choice".to_owned(), "none".into());
        }
        chat_client
    }

    /// For prompts that diverge from the history. They become branches of its session, so that a deletion finds the blocks of all.
    pub fn leave_history(&mut self) {
        if let Some(session) = &mut self.turn.session {
            session.keeps_branches = true;
        }
    }

    pub fn model(&self) -> &str {
        self.chat.get("model").and_then(Value::as_str).unwrap_or_default()
    }

    pub fn max_tokens(&self) -> Option<u64> {
        self.chat.get("max_tokens")?.as_u64()
    }

    pub fn messages(&self, items: &[&ItemBody]) -> Vec<Value> {
        prompt::messages(self.instructions.as_deref(), items, &self.tools)
    }

    /// Returns the whole chat completion.
    pub fn body(&self, messages: Vec<Value>) -> Map<String, Value> {
        let mut body = self.chat.clone();
        body.insert("messages".to_owned(), messages.into());
        body.extend(self.tools.declared().map(|tools| ("tools".to_owned(), tools)));
        body
    }

    /// Returns an answer that is meant for the gateway itself.
    pub async fn ask(&self, items: &[&ItemBody]) -> Result<Output> {
        let mut output = Output::new(LogId::random(), Events::default(), self.gateway.limits.max_body_bytes);
        let generation = Generation::start(self, self.body(self.messages(items)), None).await?;
        generation.read(&self.gateway, &mut output, None).await?;
        output.close_all();
        Ok(output)
    }
}

/// A request that the engine has accepted. Dropping it cancels the request.
pub struct Generation {
    chunks: Chunks,
    running: RunningTurn,
    must_call: bool,
    /// The restriction on tool calls, and the request that is repeated if the model violates it.
    restriction: Option<(Restriction, Turn, Map<String, Value>)>,
}

impl Generation {
    pub async fn start(
        chat_client: &ChatClient,
        body: Map<String, Value>,
        restriction: Option<Restriction>,
    ) -> Result<Self> {
        let restriction = restriction.map(|allowed| (allowed, chat_client.turn.clone(), body.clone()));
        Ok(Self { restriction, ..Self::send(&chat_client.gateway, &chat_client.turn, body).await? })
    }

    async fn send(gateway: &Gateway, turn: &Turn, mut body: Map<String, Value>) -> Result<Self> {
        let running = gateway.cache.begin(turn, CHAT_ROUTE, &mut body).await;
        let must_call = body.get("tool_choice").is_some_and(|choice| choice != "auto" && choice != "none");
        let chunks = gateway.dialect.chat(body, &turn.report).await?;
        Ok(Self { chunks, running, must_call, restriction: None })
    }

    /// Discards the answer, and returns the length of its prompt if the engine reports it.
    pub async fn prompt_tokens(mut self) -> Result<Option<u64>> {
        let mut tokens = None;
        loop {
            while let Some((mut chunk, _)) = self.chunks.arrived()? {
                self.running.observe(&mut chunk);
                tokens = chunk["usage"]["prompt_tokens"].as_u64().or(tokens);
            }
            if !self.chunks.receive().await? {
                return Ok(tokens);
            }
        }
    }

    /// Reads the answer to its end, and sends its events to the client.
    pub async fn read(mut self, gateway: &Gateway, output: &mut Output, client: Option<&BodyWriter>) -> Result<()> {
        loop {
            while let Some((mut chunk, bytes)) = self.chunks.arrived()? {
                self.running.observe(&mut chunk);
                if let Some((mut allowed, turn, mut body)) =
                    self.restriction.take_if(|(it, ..)| it.is_violated_by(&chunk))
                {
                    // This frees the engine's slot.
                    drop(self);
                    let note = allowed.enforce(&mut body)?;
                    if let Some(Value::Array(messages)) = body.get_mut("messages") {
                        prompt::add_note(messages, &note);
                    }
                    self = Self::send(gateway, &turn, body).await?;
                    self.restriction = Some((allowed, turn, Map::new()));
                    continue;
                }
                let passed = match &mut self.restriction {
                    Some((allowed, ..)) => allowed.hold(chunk, bytes, gateway.limits.max_body_bytes as usize)?,
                    None => Some(chunk),
                };
                passed.iter().try_for_each(|chunk| output.add(chunk))?;
            }
            output.flush(client).await;
            if !self.chunks.receive().await? {
                break;
            }
        }
        if let Some((allowed, ..)) = self.restriction.take() {
            allowed.release(|chunk| output.add(chunk))?;
        }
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

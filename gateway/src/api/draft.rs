//! Takes a response from its request to its commit. A client may continue a response as soon as it is complete, so it
//! remains a [`Draft`] until the engine has answered and the turn is stored.

use std::sync::Arc;

use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value, json};

use super::context_length::is_too_long;
use super::events::Events;
use super::fitting::{FittedAnswer, OverflowPolicy};
use super::generation::ChatClient;
use super::kv_sessions::CacheOptions;
use super::output::{Output, Presentation, usage};
use super::request::{ResponseRequest, object};
use super::streams::BodyWriter;
use super::tools::restriction::Restriction;
use super::visible::Visible;
use super::{Caller, Gateway, compaction, fields, input, prefill, unix_seconds};
use crate::error::{ApiError, Result};
use crate::memory::working_bytes;
use crate::store::{Continues, Finished, Lineage, Opening, whole_response};
use crate::turn::CacheSession;

/// A response that the engine is generating.
pub struct Draft {
    chat_client: ChatClient,
    lineage: Lineage,
    /// `None`: the client asks only for a compaction.
    answer: Option<FittedAnswer>,
    restriction: Option<Restriction>,
    cache: CacheOptions,
    overflow: OverflowPolicy,
    id: String,
    fields: Map<String, Value>,
    settings: Map<String, Value>,
}

impl Draft {
    pub async fn begin(gateway: &Arc<Gateway>, caller: Caller, request: ResponseRequest) -> Result<(Self, Output)> {
        let ResponseRequest { continues, settings, mut cache, is_stored, may_truncate, compact_threshold, .. } =
            request;
        // Tools and instructions are repeated in the response, and in three of its events.
        caller.access.memory.grow(working_bytes(&serde_json::to_vec(&settings).unwrap_or_default()))?;
        let input = input::resolve(gateway, &caller, request.input, &mut cache.users).await?;
        let model = match request.model {
            Some(model) => model,
            None => gateway.served_model(None).await?,
        };
        let mut chat_client =
            ChatClient::new(gateway, &caller, &model, request.chat, request.instructions, request.tools);
        let users = cache.users.clone();
        let preamble = chat_client.preamble();
        let opening = Opening { continues: continues.clone(), input, users, preamble, is_stored, may_truncate };
        let lineage = read_lineage(gateway, &caller, opening, compact_threshold.is_some()).await?;
        cache.users.quoted.extend(&lineage.users);
        let restriction = chat_client.load_tools(&lineage.items, &settings)?;
        chat_client.turn.kind = match &lineage.items.last().ok_or_else(|| fields::missing("input"))?.body {
            last if last.is_result() => RequestKind::Tool,
            _ if chat_client.has_tools() => RequestKind::User,
            _ => RequestKind::Chat,
        };
        chat_client.turn.session = match &lineage.sessions {
            Some([session, _]) => Some(session.clone()),
            None => {
                let first = lineage
                    .items
                    .iter()
                    .map(|item| &item.body)
                    .take_while(|body| !body.is_from_model())
                    .collect::<Vec<_>>();
                cache.session(gateway, &caller, || json!([chat_client.preamble(), first])).await
            }
        };

        let id = lineage.id.new_member("resp");
        let (previous_response_id, conversation) = match continues {
            Continues::Nothing => (None, None),
            Continues::Response(id) => (Some(id), None),
            Continues::Conversation(id) => (None, Some(json!({"id": id}))),
        };
        let fields = object(json!({
            "id": id,
            "object": "response",
            "created_at": unix_seconds(),
            "completed_at": null,
            "status": "in_progress",
            "error": null,
            "incomplete_details": null,
            "model": model,
            "previous_response_id": previous_response_id,
            "conversation": conversation,
            "metadata": request.metadata,
            // Open Responses requires the field, and OpenAI's schema allows no null.
            "usage": usage(&Value::Null),
        }));
        let events = Events::new(request.is_streamed, request.is_open_responses);
        let mut output = Output::new(lineage.id, events, gateway.limits.max_body_bytes);
        output.memory = Some(Arc::clone(&chat_client.access.memory));
        output.presentation = Presentation {
            tools: Arc::clone(&chat_client.tools),
            wants_summary: request.wants_summary,
            top_logprobs: request.top_logprobs,
        };
        for kind in ["response.created", "response.in_progress"] {
            output.events.push(kind, || json!({"response": whole_response(&fields, &settings, Vec::new())}));
        }
        let overflow = OverflowPolicy { may_truncate, compact_threshold };
        let mut answer = None;
        if !request.only_compacts {
            let started = FittedAnswer::start(&mut chat_client, &lineage, overflow, restriction.clone(), &mut output);
            let prepared = async { if let Some(writer) = &lineage.writer { writer.prepare().await } else { Ok(()) } };
            answer = Some(tokio::try_join!(started, prepared)?.0);
        }
        Ok((Self { chat_client, lineage, answer, restriction, cache, overflow, id, fields, settings }, output))
    }

    /// Returns the finished response, after it has become durable.
    pub async fn complete(self, output: &mut Output, client: Option<&BodyWriter>) -> Result<Value> {
        let Self { mut chat_client, lineage, answer, restriction, cache, overflow, id, mut fields, settings } = self;
        let only_compacts = answer.is_none();
        let mut cut = lineage.cut;
        if let Some(answer) = answer {
            cut = answer.cut;
            let lacked_room = answer.read(&chat_client, output, client).await?;
            if lacked_room && client.is_none() {
                output.discard();
                let answer = FittedAnswer::start(&mut chat_client, &lineage, overflow, restriction, output).await?;
                cut = answer.cut;
                answer.read(&chat_client, output, client).await?;
            }
        }
        let Lineage { id: log, items, leading, first_input, sessions, writer, .. } = lineage;
        if only_compacts || overflow.compact_threshold.is_some_and(|threshold| output.total_tokens() >= threshold) {
            output.flush(client).await;
            let visible = Visible::new(&items.iter().chain(&output.items).collect::<Vec<_>>(), leading, cut);
            let cap = settings["max_output_tokens"].as_u64().filter(|_| only_compacts);
            let length = compaction::summary_length(overflow.compact_threshold, cap);
            match compaction::compact(&chat_client, log, &visible, compaction::first_open(&visible.bodies), length)
                .await
            {
                Ok(compacted) => output.add_compaction(compacted.item, compacted.usage),
                Err(error) if only_compacts => return Err(error),
                Err(error) => tracing::warn!(code = error.code, "a compaction is left to the next turn: {error}"),
            }
            if only_compacts {
                output.end_within(cap);
            }
        }
        fields.extend(output.outcome());
        fields.insert("completed_at".to_owned(), unix_seconds().into());
        let response = whole_response(&fields, &settings, output.items.iter().collect());

        let has_new_beginning = sessions.is_some_and(|[first, _]| chat_client.turn.session != Some(first));
        let output = std::mem::take(&mut output.items);
        let turn = Arc::new(Finished { id, fields, settings, items, first_input, cut, has_new_beginning, output });
        if let Some(writer) = writer {
            let id = writer.commit(Arc::clone(&turn)).await?;
            chat_client.turn.session = chat_client.turn.session.map(|session| CacheSession { id, ..session });
            prefill::document(&chat_client, &turn, &cache.users);
        }
        cache.retain(&chat_client.gateway, &chat_client.turn).await;
        if let Some(last) = turn.output.last().filter(|item| item.body.is_compaction()) {
            prefill::compaction(chat_client, last);
        }
        Ok(response)
    }

    pub async fn stream(self, mut output: Output, client: &BodyWriter) {
        let mut begun = whole_response(&self.fields, &self.settings, Vec::new());
        let report = Arc::clone(&self.chat_client.turn.report);
        match self.complete(&mut output, Some(client)).await {
            Ok(response) => {
                let kind = format!("response.{}", response["status"].as_str().unwrap_or_default());
                output.events.push(&kind, || Value::from_iter([("response", response)]));
            }
            Err(error) => {
                tracing::warn!(code = error.code, "a streamed response has failed: {error}");
                report.fail(&error);
                let ApiError { code, message, param, .. } = &error;
                output.events.push(
                    "error",
                    || json!({"code": code, "message": message, "param": param, "error": error.to_json()}),
                );
                begun["status"] = "failed".into();
                begun["error"] = json!({"code": "server_error", "message": message});
                output.events.push("response.failed", || json!({"response": begun}));
            }
        }
        output.events.end();
        output.flush(Some(client)).await;
    }
}

/// A history beyond `--max-history-bytes` cannot be read for a summary, so compaction then begins with as much as can.
async fn read_lineage(gateway: &Gateway, caller: &Caller, opening: Opening, may_compact: bool) -> Result<Lineage> {
    if !may_compact || opening.may_truncate || matches!(opening.continues, Continues::Nothing) {
        return input::read_lineage(gateway, caller, "input", opening).await;
    }
    let whole = input::read_lineage(gateway, caller, "input", opening.clone()).await;
    if !is_too_long(&whole) {
        return whole;
    }
    tracing::warn!("a history exceeds --max-history-bytes, so its oldest turns are left out without a summary");
    input::read_lineage(gateway, caller, "input", Opening { may_truncate: true, ..opening }).await
}

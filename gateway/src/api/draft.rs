//! A response from its request to its commit.

use std::sync::Arc;

use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value, json};

use super::events::Events;
use super::generation::{Asker, Generation, Prompt};
use super::kv_sessions::CacheWish;
use super::output::{Output, Presentation, usage};
use super::request::{ResponseRequest, object};
use super::streams::BodyWriter;
use super::{Caller, Gateway, compaction, fields, input, prefill, unix_seconds};
use crate::error::{ApiError, CONTEXT_EXCEEDED, Result};
use crate::memory::working_bytes;
use crate::store::{Continues, Finished, Lineage, Opening, whole_response};
use crate::truncation;
use crate::turn::CacheSession;

/// A response that the engine is generating.
pub struct Draft {
    asker: Asker,
    lineage: Lineage,
    /// `None`: the client asks only for a compaction.
    generation: Option<Generation>,
    cache: CacheWish,
    compact_threshold: Option<u64>,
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
        let mut asker = Asker::new(gateway, &caller, &model, request.chat, request.instructions, request.tools);
        let (users, preamble) = (cache.users.clone(), asker.preamble());
        let opening = Opening { continues: continues.clone(), input, users, preamble, is_stored, may_truncate };
        let lineage = input::read_lineage(gateway, &caller, "input", opening).await?;
        let restriction = asker.equip(&lineage.items, &settings)?;
        asker.turn.kind = match &lineage.items.last().ok_or_else(|| fields::missing("input"))?.body {
            last if last.is_result() => RequestKind::Tool,
            _ if asker.has_tools() => RequestKind::User,
            _ => RequestKind::Chat,
        };
        asker.turn.session = match &lineage.sessions {
            Some([session, _]) => Some(session.clone()),
            None => {
                let first = lineage
                    .items
                    .iter()
                    .map(|item| &item.body)
                    .take_while(|body| !body.is_from_model())
                    .collect::<Vec<_>>();
                cache.session(gateway, &caller, || json!([asker.preamble(), first])).await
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
        output.memory = Some(Arc::clone(&asker.access.memory));
        output.presentation = Presentation {
            tools: Arc::clone(&asker.tools),
            wants_summary: request.wants_summary,
            top_logprobs: request.top_logprobs,
        };
        for kind in ["response.created", "response.in_progress"] {
            output.events.push(kind, || json!({"response": whole_response(&fields, &settings, Vec::new())}));
        }
        let mut generation = None;
        if !request.only_compacts {
            let prompt = Prompt {
                items: lineage.items.iter().collect(),
                may_truncate: may_truncate && compact_threshold.is_none(),
                cut: lineage.cut,
                former_cut: lineage.former_cut.as_deref(),
                session_after_cut: lineage.sessions.as_ref().map(|[_, session]| session),
                restriction,
            };
            let prepared = async { if let Some(writer) = &lineage.writer { writer.prepare().await } else { Ok(()) } };
            generation = Some(tokio::try_join!(start(&mut asker, prompt, compact_threshold, &mut output), prepared)?.0);
        }
        Ok((Self { asker, lineage, generation, cache, compact_threshold, id, fields, settings }, output))
    }

    /// Returns the finished response, after it has become durable.
    pub async fn complete(self, output: &mut Output, client: Option<&BodyWriter>) -> Result<Value> {
        let Self { mut asker, lineage, generation, cache, compact_threshold, id, mut fields, settings } = self;
        let Lineage { items, first_input, mut cut, sessions, writer, .. } = lineage;
        let only_compacts = generation.is_none();
        if let Some(generation) = generation {
            cut = generation.cut;
            generation.read(&asker.gateway, output, client).await?;
            output.close_all();
        }
        if only_compacts || compact_threshold.is_some_and(|threshold| output.total_tokens() >= threshold) {
            output.flush(client).await;
            let all: Vec<_> = items.iter().chain(&output.items).collect();
            let cap = settings["max_output_tokens"].as_u64().filter(|_| only_compacts);
            let tokens = compaction::summary_tokens(compact_threshold, cap);
            match compaction::compact(&asker, &truncation::kept(&all, cut), tokens).await {
                Ok((item, usage)) => output.add_compaction(item, usage),
                Err(error) if only_compacts => return Err(error),
                Err(error) => tracing::warn!(code = error.code, "a compaction is left to the next turn: {error}"),
            }
            if let Some(cap) = cap {
                output.end_within(cap);
            }
        }
        fields.extend(output.outcome());
        fields.insert("completed_at".to_owned(), unix_seconds().into());
        let response = whole_response(&fields, &settings, output.items.iter().collect());

        let has_new_beginning = sessions.is_some_and(|[first, _]| asker.turn.session != Some(first));
        let output = std::mem::take(&mut output.items);
        let turn = Arc::new(Finished { id, fields, settings, items, first_input, cut, has_new_beginning, output });
        if let Some(writer) = writer {
            let id = writer.commit(Arc::clone(&turn)).await?;
            asker.turn.session = asker.turn.session.map(|session| CacheSession { id, ..session });
            prefill::document(&asker, &turn, &cache.users);
        }
        cache.retain(&asker.gateway, &asker.turn).await;
        if let Some(last) = turn.output.last().filter(|item| item.body.is_compaction()) {
            prefill::compaction(asker, last);
        }
        Ok(response)
    }

    pub async fn stream(self, mut output: Output, client: &BodyWriter) {
        let mut begun = whole_response(&self.fields, &self.settings, Vec::new());
        let report = Arc::clone(&self.asker.turn.report);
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

/// With a threshold, a history that does not fit is compacted before the answer.
async fn start(
    asker: &mut Asker,
    prompt: Prompt<'_>,
    threshold: Option<u64>,
    output: &mut Output,
) -> Result<Generation> {
    match Generation::start(asker, prompt.clone()).await {
        Err(error) if error.code == CONTEXT_EXCEEDED && threshold.is_some() => {
            let tokens = compaction::summary_tokens(threshold, None);
            let (item, usage) =
                compaction::compact(asker, &truncation::kept(&prompt.items, prompt.cut), tokens).await?;
            output.add_compaction(item, usage);
            asker.switch_to(prompt.session_after_cut);
            Generation::start(asker, Prompt { items: output.items.iter().collect(), cut: 0, ..prompt }).await
        }
        started => started,
    }
}

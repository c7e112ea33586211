//! The routes under `/v1/responses`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use axum::response::{IntoResponse as _, Response};
use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value, json};

use super::generation::{Generation, Prompt};
use super::lineage::{Finished, Lineage, read_response};
use super::output::{Events, Output};
use super::request::{Continues, ResponseRequest, object};
use super::streams::{self, BodyWriter};
use super::{Caller, Gateway, fields, input, paging, unix_seconds};
use crate::error::{ApiError, Result, json_response};
use crate::item::{Item, ItemBody};
use crate::store::{Log, Logs, Record, StoredResponse};
use crate::turn::Turn;

pub async fn create(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    let request = ResponseRequest::parse(caller.take_body(), gateway.cache.engine_takes_named_tool())?;
    let is_streamed = request.is_streamed;
    let (draft, generation) = Draft::begin(&gateway, caller, request).await?;
    let mut output = Output::new(draft.lineage.id, Events::new(is_streamed), gateway.limits.max_body_bytes);
    if !is_streamed {
        return Ok(json_response(&draft.complete(generation, &mut output, None).await?));
    }
    let body = streams::body(|client| async move { draft.stream(generation, output, &client).await });
    // The last header keeps nginx from holding events back.
    let unbuffered = HeaderName::from_static("x-accel-buffering");
    Ok(([(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-cache"), (unbuffered, "no")], body).into_response())
}

pub async fn retrieve(caller: Caller) -> Result<Response> {
    if form_urlencoded::parse(caller.query.as_bytes()).any(|(name, value)| name == "stream" && value == "true") {
        return Err(ApiError::unsupported("stream", "streaming a stored response"));
    }
    let (_, log) = read(&caller).await?;
    let response = stored(&caller, &log)?;
    let settings = log.history.settings_of(response).map(|(_, settings)| settings.clone()).unwrap_or_default();
    Ok(json_response(&whole(&response.head.fields, &settings, log.history.output_of(response))))
}

pub async fn input_items(caller: Caller) -> Result<Response> {
    let (_, log) = read(&caller).await?;
    Ok(json_response(&paging::page(log.history.input_of(stored(&caller, &log)?), &caller.query)?))
}

pub async fn delete(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let ((logs, log), id) = (read(&caller).await?, caller.id(0));
    if !log.history.has_only(id) {
        logs.append(&log, &Record::ResponseDeleted(id.to_owned())).await?;
    }
    // Reading again notices the deletions of other clients, each of which has seen a response that stays.
    if logs.read(log.id, &caller.memory).await?.is_some_and(|log| log.history.has_only(id)) {
        logs.delete(log.id).await?;
        gateway.cache.forget(&caller.tenant, &log.id.to_string()).await;
    }
    Ok(json_response(&json!({"id": id, "object": "response.deleted", "deleted": true})))
}

async fn read(caller: &Caller) -> Result<(Logs, Log)> {
    read_response(caller, caller.id(0)).await?.ok_or_else(|| ApiError::not_found("Response", caller.id(0)))
}

fn stored<'a>(caller: &Caller, log: &'a Log) -> Result<&'a StoredResponse> {
    log.history.response(caller.id(0)).ok_or_else(|| ApiError::not_found("Response", caller.id(0)))
}

fn whole(fields: &Map<String, Value>, settings: &Map<String, Value>, output: Vec<&Item>) -> Value {
    let output = ("output".to_owned(), json!(output));
    fields.clone().into_iter().chain(settings.clone()).chain([output]).collect()
}

/// A response that the engine is generating.
struct Draft {
    gateway: Arc<Gateway>,
    /// Holds the request's share of the memory.
    caller: Caller,
    lineage: Lineage,
    /// `None`: nothing is stored.
    logs: Option<Logs>,
    id: String,
    fields: Map<String, Value>,
    settings: Map<String, Value>,
    input: Vec<Item>,
}

impl Draft {
    async fn begin(gateway: &Arc<Gateway>, caller: Caller, request: ResponseRequest) -> Result<(Self, Generation)> {
        let ResponseRequest { continues, instructions, settings, mut chat, .. } = request;
        let lineage = Lineage::read(gateway, &caller, &continues, request.is_stored).await?;
        let (history, input) = (lineage.history(), input::resolve(&caller, request.input, lineage.id).await?);
        input::check_tool_outputs("input", &history, &input)?;
        let items: Vec<_> = history.into_iter().chain(&input).collect();
        let kind = match items.last().ok_or_else(|| fields::missing("input"))?.body {
            ItemBody::FunctionCallOutput { .. } => RequestKind::Tool,
            _ if chat.contains_key("tools") => RequestKind::User,
            _ => RequestKind::Chat,
        };
        let session = lineage.session().or_else(|| caller.session_of_key(request.prompt_cache_key.as_ref()?));
        let turn = Turn { tenant: Arc::clone(&caller.tenant), session, kind };

        let model = match request.model {
            Some(model) => model,
            None => first_model(gateway).await?,
        };
        chat.insert("model".to_owned(), model.as_str().into());
        caller.isolate(&mut chat);
        let (instructions, former_cut) = (instructions.as_deref(), lineage.former_cut());
        let prompt = Prompt {
            chat,
            instructions,
            items,
            may_truncate: request.may_truncate,
            former_cut,
            restriction: request.restriction,
        };
        let (generation, logs) = tokio::try_join!(Generation::start(gateway, &turn, prompt), lineage.logs(&caller))?;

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
            "status": "in_progress",
            "error": null,
            "incomplete_details": null,
            "model": model,
            "previous_response_id": previous_response_id,
            "conversation": conversation,
            "metadata": request.metadata,
            "usage": null,
        }));
        Ok((Self { gateway: Arc::clone(gateway), caller, lineage, logs, id, fields, settings, input }, generation))
    }

    /// Returns the finished response, after it has become durable.
    async fn complete(self, generation: Generation, output: &mut Output, client: Option<&BodyWriter>) -> Result<Value> {
        let Self { gateway, caller, lineage, logs, id, mut fields, settings, input } = self;
        let cut = generation.cut.clone();
        generation.read(&gateway, output, client).await?;
        fields.extend(output.finish());
        fields.insert("completed_at".to_owned(), unix_seconds().into());
        let response = whole(&fields, &settings, output.items.iter().collect());
        if let Some(logs) = logs {
            let output = std::mem::take(&mut output.items);
            let stored = lineage.store(&logs, Finished { id, fields, settings, cut, input, output }).await;
            // The conversation was deleted during the answer, whose end makes the engine store its session again.
            if stored.as_ref().is_err_and(|error| error.code.ends_with("not_found")) {
                gateway.cache.forget(&caller.tenant, &lineage.id.to_string()).await;
            }
            stored?;
        }
        Ok(response)
    }

    async fn stream(self, generation: Generation, mut output: Output, client: &BodyWriter) {
        let mut begun = whole(&self.fields, &self.settings, Vec::new());
        output.events.push("response.created", json!({"response": begun}));
        output.events.push("response.in_progress", json!({"response": begun}));
        match self.complete(generation, &mut output, Some(client)).await {
            Ok(response) => {
                let kind = format!("response.{}", response["status"].as_str().unwrap_or_default());
                output.events.push(&kind, json!({"response": response}));
            }
            Err(error) => {
                tracing::warn!(code = error.code, "a streamed response has failed: {error}");
                let ApiError { code, message, param, .. } = &error;
                output
                    .events
                    .push("error", json!({"code": code, "message": message, "param": param, "error": error.to_json()}));
                begun["status"] = "failed".into();
                begun["error"] = json!({"code": "server_error", "message": message});
                output.events.push("response.failed", json!({"response": begun}));
            }
        }
        client.write(output.events.take().unwrap_or_default()).await;
    }
}

async fn first_model(gateway: &Gateway) -> Result<String> {
    let models = gateway.engine.json(gateway.engine.get("/v1/models").await?).await?;
    models["data"][0]["id"].as_str().map(str::to_owned).ok_or_else(|| fields::missing("model"))
}

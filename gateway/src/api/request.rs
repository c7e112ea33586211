//! Checks a request for a response, and translates its parameters into those of a chat completion.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Gateway;
use super::fields::{Fields, fill_in};
use super::input::{self, InputItem};
use super::kv_sessions::CacheOptions;
use super::tools::{Toolbox, definitions};
use crate::error::{ApiError, Result, quoted};
use crate::store::Continues;

/// Parameters of the engines that OpenAI's Responses lack. They are passed on unchecked.
const ENGINE_PARAMETERS: &str = "\
    allowed_token_ids bad_words cache_prompt cache_salt chat_template_kwargs dry_allowed_length dry_base dry_multiplier \
    dry_penalty_last_n dry_sequence_breakers dynatemp_exponent dynatemp_range frequency_penalty grammar id_slot ignore_eos \
    include_stop_str_in_output logit_bias max_tokens min_keep min_p min_tokens mirostat mirostat_eta mirostat_tau presence_penalty \
    repeat_last_n repeat_penalty repetition_penalty samplers seed skip_special_tokens stop stop_token_ids structured_outputs \
    thinking_budget_tokens timings_per_token top_k top_n_sigma typical_p xtc_probability xtc_threshold";
/// Parameters for OpenAI's billing and monitoring, which change no answer here.
const WITHOUT_EFFECT: [&str; 4] = ["client_metadata", "prompt_cache_options", "service_tier", "stream_options"];
/// These have an effect, and appear in the response, only with a database.
const WITH_DATABASE: [&str; 3] = ["prompt_cache_retention", "safety_identifier", "user"];
const MAX_TOP_LOGPROBS: usize = 20;

pub struct ResponseRequest {
    pub continues: Continues,
    pub input: Vec<InputItem>,
    pub model: Option<String>,
    pub instructions: Option<String>,
    pub cache: CacheOptions,
    pub metadata: Map<String, Value>,
    pub is_stored: bool,
    pub is_streamed: bool,
    pub may_truncate: bool,
    pub compact_threshold: Option<u64>,
    /// The input ends with a `compaction_trigger`.
    pub only_compacts: bool,
    /// The parameters as the response repeats them.
    pub settings: Map<String, Value>,
    /// The chat completion, without its model, messages and tools.
    pub chat: Map<String, Value>,
    pub tools: Toolbox,
    pub wants_summary: bool,
    /// The number of alternatives for each token, if the client asks for log probabilities.
    pub top_logprobs: Option<usize>,
    /// The request has the header `OpenResponses-Version`.
    pub is_open_responses: bool,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected an id, or an object with an id")]
enum ConversationParam {
    Id(String),
    Object { id: String },
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Truncation {
    Auto,
    Disabled,
}

impl ResponseRequest {
    pub fn parse(mut body: Fields, gateway: &Gateway) -> Result<Self> {
        let cache = CacheOptions::of(body.rest());
        let has_database = gateway.database.is_some();
        let given = WITH_DATABASE.iter().filter_map(|&name| Some((name.to_owned(), body.value(name)?)));
        let repeated: Map<_, _> = given.filter(|_| has_database).collect();
        check_database_fields(Fields::new("", repeated.clone()))?;
        let mut input = body.value("input");
        let is_trigger = |item: &mut Value| has_database && item["type"] == "compaction_trigger";
        let only_compacts =
            input.as_mut().and_then(Value::as_array_mut).and_then(|items| items.pop_if(is_trigger)).is_some();
        refuse_unsupported(&mut body)?;
        let continues = match (body.optional("previous_response_id")?, body.optional("conversation")?) {
            (None, None) => Continues::Nothing,
            (Some(id), None) => Continues::Response(id),
            (None, Some(ConversationParam::Id(id) | ConversationParam::Object { id })) => Continues::Conversation(id),
            (Some(_), Some(_)) => {
                let message = "Send either 'conversation' or 'previous_response_id', not both.";
                return Err(ApiError::invalid("conversation", message));
            }
        };
        let instructions = body.optional("instructions")?;
        let prompt_cache_key = body.optional::<String>("prompt_cache_key")?;
        let is_stored = body.optional("store")?.unwrap_or(true);
        let may_truncate = body.optional("truncation")? == Some(Truncation::Auto);
        let temperature = body.number("temperature", 0.0..=2.0)?;
        let top_p = body.number("top_p", 0.0..=1.0)?;
        let max_output_tokens = body.optional::<std::num::NonZeroU32>("max_output_tokens")?;
        let parallel_tool_calls = body.optional("parallel_tool_calls")?.unwrap_or(true);
        let mut reasoning = Value::from(body.optional::<Map<_, _>>("reasoning")?);
        fill_in(&mut reasoning, json!({"effort": null, "summary": null}));
        let wants_summary = ["summary", "generate_summary"].iter().any(|name| reasoning[name].is_string());
        let mut text = Value::Object(body.optional("text")?.unwrap_or_default());
        fill_in(&mut text, json!({"format": {"type": "text"}}));
        let (tools, shown_tools) = definitions::read("tools", body.optional("tools")?.unwrap_or_default())?;
        let mut tool_choice = body.value("tool_choice").unwrap_or_else(|| "auto".into());
        if tool_choice["type"] == "allowed_tools" {
            fill_in(&mut tool_choice, json!({"mode": "auto"}));
        }
        let top_logprobs = top_logprobs(&mut body)?;

        let mut chat = object(json!({
            "stream": true,
            "stream_options": {"include_usage": true},
            "temperature": temperature,
            "top_p": top_p,
            "logprobs": top_logprobs.map(|_| true),
            // llama-server reports nothing without an alternative.
            "top_logprobs": top_logprobs.map(|top| top.max(1)),
            "max_tokens": max_output_tokens,
            "reasoning_effort": reasoning["effort"],
            "response_format": response_format(text["format"].clone())?,
        }));
        if text["format"]["type"] == "json_schema" {
            fill_in(&mut text["format"], json!({"name": "response", "description": "", "strict": false}));
        }
        chat.extend(ENGINE_PARAMETERS.split(' ').filter_map(|name| Some((name.to_owned(), body.value(name)?))));
        chat.retain(|_, value| !value.is_null());

        // Open Responses requires numbers, and the engines do not tell their defaults, so those of the API stand for them.
        let sampling = |name: &str, default| chat.get(name).and_then(Value::as_f64).unwrap_or(default);
        let mut settings = object(json!({
            "background": false,
            "frequency_penalty": sampling("frequency_penalty", 0.0),
            "instructions": instructions,
            "max_output_tokens": max_output_tokens,
            "max_tool_calls": body.optional::<u64>("max_tool_calls")?,
            "parallel_tool_calls": parallel_tool_calls,
            "presence_penalty": sampling("presence_penalty", 0.0),
            "prompt_cache_key": prompt_cache_key,
            "reasoning": reasoning,
            "safety_identifier": null,
            "service_tier": "default",
            "store": is_stored,
            "temperature": sampling("temperature", 1.0),
            "text": text,
            "tool_choice": tool_choice,
            "tools": shown_tools,
            "top_logprobs": top_logprobs.unwrap_or(0),
            "top_p": sampling("top_p", 1.0),
            "truncation": if may_truncate { "auto" } else { "disabled" },
        }));
        settings.extend(repeated);
        let request = Self {
            continues,
            input: input::parse("input", input, has_database)?,
            model: body.optional("model")?,
            metadata: body.metadata()?,
            is_streamed: body.optional("stream")?.unwrap_or(false),
            instructions,
            cache,
            compact_threshold: compact_threshold(&mut body, has_database)?,
            only_compacts,
            is_stored,
            may_truncate,
            settings,
            chat,
            tools: Toolbox::new(tools)?,
            wants_summary,
            top_logprobs,
            is_open_responses: false,
        };
        body.finish().map(|()| request)
    }
}

fn check_database_fields(mut fields: Fields) -> Result<()> {
    match fields.optional::<String>("prompt_cache_retention")?.as_deref() {
        None | Some("in_memory" | "in-memory" | "24h") => fields.users().map(drop),
        Some(_) => {
            Err(ApiError::invalid("prompt_cache_retention", "'prompt_cache_retention' must be 'in_memory' or '24h'."))
        }
    }
}

/// An entry without a threshold compacts only a history that does not fit.
fn compact_threshold(body: &mut Fields, has_database: bool) -> Result<Option<u64>> {
    let threshold = |mut entry: Fields| match entry.required::<String>("type")?.as_str() {
        _ if !has_database => Err(ApiError::unsupported("context_management", "compaction without --database")),
        "compaction" => {
            let threshold = entry.optional("compact_threshold")?.unwrap_or(std::num::NonZeroU64::MAX);
            entry.finish().map(|()| threshold.get())
        }
        other => Err(ApiError::unsupported(&entry.param("type"), &format!("the type {}", quoted(other)))),
    };
    Ok(body.list("context_management", threshold)?.into_iter().min())
}

/// Removes the parameters that are accepted only with their default, or have no effect.
fn refuse_unsupported(body: &mut Fields) -> Result<()> {
    WITHOUT_EFFECT.iter().for_each(|name| drop(body.value(name)));
    if body.optional("background")? == Some(true) {
        return Err(ApiError::unsupported("background", "responses in the background"));
    }
    Ok(())
}

fn top_logprobs(body: &mut Fields) -> Result<Option<usize>> {
    let top = body.optional("top_logprobs")?.unwrap_or(0);
    if top > MAX_TOP_LOGPROBS {
        let message = format!("'top_logprobs' must be between 0 and {MAX_TOP_LOGPROBS}, not {top}.");
        return Err(ApiError::invalid("top_logprobs", message));
    }
    // The other values belong to hosted tools, or name what is always included.
    let included: Vec<String> = body.optional("include")?.unwrap_or_default();
    Ok((top > 0 || included.iter().any(|name| name == "message.output_text.logprobs")).then_some(top))
}

fn response_format(text_format: Value) -> Result<Value> {
    let mut fields = Fields::of("text.format", text_format)?;
    match fields.required::<String>("type")?.as_str() {
        "text" => Ok(Value::Null),
        "json_object" => Ok(json!({"type": "json_object"})),
        "json_schema" if !fields.contains("schema") => Err(super::fields::missing("text.format.schema")),
        "json_schema" => Ok(json!({"type": "json_schema", "json_schema": fields.into_rest()})),
        other => Err(ApiError::unsupported("text.format.type", &format!("the format {}", quoted(other)))),
    }
}

/// Returns the fields of an object literal.
pub fn object(literal: Value) -> Map<String, Value> {
    match literal {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

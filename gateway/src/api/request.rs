//! Checks a request for a response, and translates its parameters into those of a chat completion.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Gateway;
use super::fields::Fields;
use super::input::{self, InputItem};
use super::kv_sessions::CacheWish;
use super::restriction::Restriction;
use crate::error::{ApiError, Result, quoted};
use crate::store::Continues;

/// Parameters of the engines that OpenAI's Responses lack. They are passed on unchecked.
const ENGINE_PARAMETERS: [&str; 12] = [
    "cache_salt",
    "chat_template_kwargs",
    "frequency_penalty",
    "ignore_eos",
    "logit_bias",
    "min_p",
    "presence_penalty",
    "repeat_penalty",
    "repetition_penalty",
    "seed",
    "stop",
    "top_k",
];
/// Parameters for OpenAI's billing, monitoring and built-in tools, which change no answer here.
const WITHOUT_EFFECT: [&str; 5] =
    ["client_metadata", "max_tool_calls", "prompt_cache_options", "service_tier", "stream_options"];
/// These have an effect, and appear in the response, only with a database.
const WITH_DATABASE: [&str; 3] = ["prompt_cache_retention", "safety_identifier", "user"];

pub struct ResponseRequest {
    pub continues: Continues,
    pub input: Vec<InputItem>,
    pub model: Option<String>,
    pub instructions: Option<String>,
    pub cache: CacheWish,
    pub metadata: Map<String, Value>,
    pub is_stored: bool,
    pub is_streamed: bool,
    pub may_truncate: bool,
    pub compact_threshold: Option<u64>,
    /// The input ends with a `compaction_trigger`.
    pub only_compacts: bool,
    /// The parameters as the response repeats them.
    pub settings: Map<String, Value>,
    /// The chat completion, without its model and messages.
    pub chat: Map<String, Value>,
    pub restriction: Option<Restriction>,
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
        let (cache, has_database) = (CacheWish::of(body.rest()), gateway.database.is_some());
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
        let (instructions, prompt_cache_key) =
            (body.optional("instructions")?, body.optional::<String>("prompt_cache_key")?);
        let is_stored = body.optional("store")?.unwrap_or(true);
        let may_truncate = body.optional("truncation")? == Some(Truncation::Auto);
        let (temperature, top_p) = (body.number("temperature", 0.0..=2.0)?, body.number("top_p", 0.0..=1.0)?);
        let max_output_tokens = body.optional::<std::num::NonZeroU32>("max_output_tokens")?;
        let parallel_tool_calls = body.optional("parallel_tool_calls")?.unwrap_or(true);
        let reasoning: Option<Map<String, Value>> = body.optional("reasoning")?;
        let mut text: Map<String, Value> = body.optional("text")?.unwrap_or_default();
        let text_format = text.entry("format").or_insert_with(|| json!({"type": "text"}));
        let tools: Vec<Value> = body.optional("tools")?.unwrap_or_default();
        let tool_choice = body.value("tool_choice").unwrap_or_else(|| "auto".into());

        let mut chat = object(json!({
            "stream": true,
            "stream_options": {"include_usage": true},
            "temperature": temperature,
            "top_p": top_p,
            "max_tokens": max_output_tokens,
            "reasoning_effort": reasoning.as_ref().and_then(|reasoning| reasoning.get("effort")),
            "response_format": response_format(text_format.clone())?,
        }));
        let functions = input::each("tools", tools.clone(), function)?;
        let (choice, restriction) = choose_tools(&tool_choice, &functions, gateway.cache.engine_takes_named_tool())?;
        if !functions.is_empty() {
            let tools = json!({"tools": functions, "tool_choice": choice, "parallel_tool_calls": parallel_tool_calls});
            chat.extend(object(tools));
        }
        chat.extend(ENGINE_PARAMETERS.iter().filter_map(|&name| Some((name.to_owned(), body.value(name)?))));
        chat.retain(|_, value| !value.is_null());

        let mut settings = object(json!({
            "background": false,
            "instructions": instructions,
            "max_output_tokens": max_output_tokens,
            "parallel_tool_calls": parallel_tool_calls,
            "prompt_cache_key": prompt_cache_key,
            "reasoning": reasoning,
            "store": is_stored,
            "temperature": temperature,
            "text": text,
            "tool_choice": tool_choice,
            "tools": tools,
            "top_p": top_p,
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
            restriction,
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
    Ok(input::each("context_management", body.optional("context_management")?.unwrap_or_default(), threshold)?
        .into_iter()
        .min())
}

/// Removes the parameters that are accepted only with their default, or have no effect.
fn refuse_unsupported(body: &mut Fields) -> Result<()> {
    WITHOUT_EFFECT.iter().for_each(|name| drop(body.value(name)));
    if body.optional("background")? == Some(true) {
        return Err(ApiError::unsupported("background", "responses in the background"));
    }
    if body.optional::<u32>("top_logprobs")?.is_some_and(|count| count > 0) {
        return Err(ApiError::unsupported("top_logprobs", "log probabilities in Responses. Use Chat Completions"));
    }
    // The other values belong to built-in tools, or to reasoning, which is always included as text.
    if body.optional::<Vec<String>>("include")?.unwrap_or_default().iter().any(|name| name.ends_with("logprobs")) {
        return Err(ApiError::unsupported("include", "log probabilities in Responses. Use Chat Completions"));
    }
    Ok(())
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

fn function(mut tool: Fields) -> Result<Value> {
    let kind: String = tool.required("type")?;
    if kind != "function" {
        let what = format!("tools of type {}, only functions", quoted(&kind));
        return Err(ApiError::unsupported(&tool.param("type"), &what));
    }
    let no_parameters = || object(json!({"type": "object", "properties": {}}));
    let mut function = json!({
        "name": tool.required::<String>("name")?,
        "description": tool.optional::<String>("description")?.unwrap_or_default(),
        "parameters": tool.optional("parameters")?.unwrap_or_else(no_parameters),
    });
    // vLLM enforces the schema only for strict tools.
    if let Some(is_strict) = tool.optional::<bool>("strict")? {
        function["strict"] = is_strict.into();
    }
    Ok(json!({"type": "function", "function": function}))
}

/// Returns the `tool_choice` for the engine, and what that cannot express.
fn choose_tools(
    choice: &Value,
    functions: &[Value],
    engine_takes_named_tool: bool,
) -> Result<(Value, Option<Restriction>)> {
    let (allowed, mode) = match (choice.as_str(), choice["type"].as_str(), choice["tools"].as_array()) {
        (Some("auto" | "none"), ..) => return Ok((choice.clone(), None)),
        (Some("required"), ..) if !functions.is_empty() => return Ok((choice.clone(), None)),
        (Some("required"), ..) => return Err(ApiError::invalid("tool_choice", "'tool_choice' needs 'tools'.")),
        (_, Some("function"), _) => (std::slice::from_ref(choice), "required"),
        (_, Some("allowed_tools"), Some(tools)) => (&tools[..], choice["mode"].as_str().unwrap_or("auto")),
        _ => return Err(ApiError::unsupported("tool_choice", &format!("the choice {}", quoted(&choice.to_string())))),
    };
    let names = |tool: &Value, function: &Value| tool["name"] == function["function"]["name"];
    if let Some(unknown) = allowed.iter().find(|tool| !functions.iter().any(|function| names(tool, function))) {
        let name = quoted(unknown["name"].as_str().unwrap_or_default());
        return Err(ApiError::invalid("tool_choice", format!("'tool_choice' names {name}, which is not in 'tools'.")));
    }
    let kept: Vec<_> =
        functions.iter().filter(|function| allowed.iter().any(|tool| names(tool, function))).cloned().collect();
    Ok(match allowed {
        [] => ("none".into(), None),
        [only] if mode == "required" && engine_takes_named_tool => {
            (json!({"type": "function", "function": {"name": only["name"]}}), None)
        }
        _ => (mode.into(), (kept.len() < functions.len()).then(|| Restriction::new(kept))),
    })
}

/// Returns the fields of an object literal.
pub fn object(literal: Value) -> Map<String, Value> {
    match literal {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

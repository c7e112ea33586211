//! Reads the items that clients send. Only what a prompt can contain is accepted, so that no stored item breaks later turns.

use std::collections::{HashMap, HashSet};

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use serde_json::Value;

use super::fields::{Fields, each, missing};
use super::tools::definitions;
use super::{Caller, Gateway, encrypted_content};
use crate::database::files::FileRow;
use crate::database::users;
use crate::error::{ApiError, Result, quoted};
use crate::ids::LogId;
use crate::item::{Content, Item, ItemBody, ItemStatus, Speaker, ToolOutput};
use crate::store::{EndUsers, Lineage, Opening, unknown_source};

/// Maximum number of stored responses and conversations that the references of one request can point into.
const MAX_REFERENCED_LOGS: usize = 4096;
pub const MAX_FILES: usize = 100;
/// What hosted tools have left in a history that began with another provider, and a text can carry.
const HOSTED_ITEMS: [&str; 11] = [
    "clock_call",
    "clock_call_output",
    "code_interpreter_call",
    "file_search_call",
    "mcp_approval_request",
    "mcp_approval_response",
    "mcp_call",
    "mcp_list_tools",
    "program",
    "program_output",
    "web_search_call",
];

pub enum InputItem {
    New(ItemBody),
    /// The id of a stored item.
    Reference(String),
}

/// Reads `input` or `items`.
pub fn parse(param: &str, value: Option<Value>, has_database: bool) -> Result<Vec<InputItem>> {
    match value {
        None => Ok(Vec::new()),
        Some(Value::String(text)) if param == "input" => Ok(vec![InputItem::New(ItemBody::text(Speaker::User, text))]),
        Some(Value::Array(items)) => {
            Ok(each(param, items, |fields| item(fields, has_database))?.into_iter().flatten().collect())
        }
        Some(_) => Err(ApiError::invalid(param, format!("'{param}' must be a list of items."))),
    }
}

/// Replaces references by their items, reads the files, and opens the compactions.
pub async fn resolve(
    gateway: &Gateway,
    caller: &Caller,
    input: Vec<InputItem>,
    users: &mut EndUsers,
) -> Result<Vec<ItemBody>> {
    let ids: Vec<_> = input
        .iter()
        .filter_map(|item| if let InputItem::Reference(id) = item { Some(id.clone()) } else { None })
        .collect();
    if ids.iter().map(|id| LogId::of_member(id)).collect::<HashSet<_>>().len() > MAX_REFERENCED_LOGS {
        let message = format!("References can point into {MAX_REFERENCED_LOGS} responses. Send the items instead.");
        return Err(ApiError::invalid("input", message));
    }
    let mut stored = HashMap::new();
    let mut bodies = Vec::with_capacity(input.len());
    let mut files = 0..MAX_FILES;
    if !ids.is_empty() {
        let items;
        (items, users.quoted) = gateway.store.referenced(&caller.access, ids).await?;
        stored.extend(items.into_iter().map(|item| (item.id, item.body)));
    }
    for item in input {
        let mut body = match item {
            InputItem::New(body) => body,
            // Taking the item keeps a short request from multiplying a large one.
            InputItem::Reference(id) => {
                stored.remove(&id).ok_or_else(|| ApiError::not_found("Item", &id).at("input"))?
            }
        };
        match &mut body {
            ItemBody::Compaction { .. } => encrypted_content::open(&gateway.scope(&caller.access)?, &mut body)?,
            ItemBody::Message { content: parts, .. }
            | ItemBody::FunctionCallOutput { output: ToolOutput::Parts(parts), .. }
            | ItemBody::CustomToolCallOutput { output: ToolOutput::Parts(parts), .. } => {
                for part in parts {
                    if part.is_file() && part.text() == Some("") {
                        files.next().ok_or_else(|| too_many_files("input"))?;
                        read_file(gateway, caller, part, users).await.map_err(|error| error.at("input"))?;
                    }
                }
            }
            _ => {}
        }
        bodies.push(body);
    }
    Ok(bodies)
}

/// Returns the history with the input, ready for a prompt.
pub async fn read_lineage(gateway: &Gateway, caller: &Caller, param: &str, turn: Opening) -> Result<Lineage> {
    let continues = turn.continues.clone();
    let mut lineage =
        gateway.store.begin(&caller.access, turn).await.map_err(|error| unknown_source(&continues, error))?;
    for item in lineage.items[..lineage.first_input].iter_mut().filter(|item| item.body.is_compaction()) {
        encrypted_content::open(&gateway.scope(&caller.access)?, &mut item.body)?;
    }
    check_tool_outputs(param, &lineage.items, lineage.first_input).map(|()| lineage)
}

async fn read_file(gateway: &Gateway, caller: &Caller, part: &mut Content, named: &EndUsers) -> Result<()> {
    let Content::InputFile { file_id, filename, text, file_data } = part else { return Ok(()) };
    if let Some(data) = file_data.take() {
        let encoded = data
            .strip_prefix("data:")
            .and_then(|url| url.split_once(";base64,"))
            .map_or(&*data, |(_, encoded)| encoded);
        let bytes = from_base64(encoded)
            .ok_or_else(|| ApiError::invalid("input", "'file_data' must be like data:application/pdf;base64,..."))?;
        *text = gateway.documents.text_of(filename, &bytes, &caller.access, named).await?;
        return Ok(());
    }
    let scope = gateway.scope(&caller.access)?;
    let id = file_id.clone().unwrap_or_default();
    let named = named.clone();
    let read = scope.write(move |tx| {
        let file = FileRow::find(tx, &id, true)?;
        Ok((
            file.describe(tx)?["filename"].as_str().unwrap_or_default().to_owned(),
            file.use_text(tx, &users::keys(tx, &named))?,
        ))
    });
    (*filename, *text) = read.await?;
    Ok(())
}

pub fn too_many_files(param: &str) -> ApiError {
    ApiError::invalid(param, format!("A request can have {MAX_FILES} files."))
}

/// Accepts line breaks, and missing padding.
pub fn from_base64(encoded: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD_NO_PAD.decode(encoded.split_ascii_whitespace().collect::<String>().trim_end_matches('=')).ok()
}

/// Checks that each result of a tool from the index `first_new` on answers a call.
pub fn check_tool_outputs(param: &str, items: &[Item], first_new: usize) -> Result<()> {
    let mut calls = HashSet::new();
    for (index, item) in items.iter().enumerate() {
        calls.extend(item.body.call_id());
        if let ItemBody::Compaction { carried, .. } = &item.body {
            calls.extend(carried.iter().filter_map(ItemBody::call_id));
        }
        if let Some(call_id) = item.body.answered_call().filter(|id| index >= first_new && !calls.contains(id)) {
            let message = format!("No tool call found for function call output with call_id {}.", quoted(call_id));
            return Err(ApiError::invalid(param, message));
        }
    }
    Ok(())
}

/// The item of a hosted tool becomes two items, and any other becomes one.
fn item(mut fields: Fields, has_database: bool) -> Result<Vec<InputItem>> {
    let implied = if fields.contains("id") && !fields.contains("role") { "item_reference" } else { "message" };
    let body = match fields.optional::<String>("type")?.as_deref().unwrap_or(implied) {
        "item_reference" => return Ok(vec![InputItem::Reference(fields.required("id")?)]),
        "message" => {
            let role = fields.required("role")?;
            match text_or_parts(&mut fields, "content", has_database)? {
                ToolOutput::Text(text) => ItemBody::text(role, text),
                ToolOutput::Parts(content) if role == Speaker::User => ItemBody::Message { role, content },
                ToolOutput::Parts(content) => {
                    ItemBody::Message { role, content: only_texts(&fields.param("content"), content)? }
                }
            }
        }
        "compaction" if has_database => {
            ItemBody::Compaction { encrypted_content: fields.required("encrypted_content")?, carried: Vec::new() }
        }
        "reasoning" => {
            let mut parts = |name| only_texts(&fields.param(name), fields.list(name, |fields| part(fields, false))?);
            ItemBody::reasoning(
                parts("summary")?,
                parts("content")?,
                fields.optional::<String>("encrypted_content")?.as_deref(),
            )
        }
        "additional_tools" => ItemBody::AdditionalTools { role: Speaker::Developer, tools: tools(&mut fields)? },
        kind if HOSTED_ITEMS.contains(&kind) || fields.value("execution").is_some_and(|place| place == "server") => {
            return Ok(hosted(kind, fields).map(InputItem::New).into());
        }
        kind => call_or_result(kind, fields, has_database)?,
    };
    Ok(vec![InputItem::New(body)])
}

/// The model reads what a hosted tool has done as the result of a function that is named after the item's type.
fn hosted(kind: &str, mut fields: Fields) -> [ItemBody; 2] {
    let call_id = fields.value("id").as_ref().and_then(Value::as_str).unwrap_or(kind).to_owned();
    let output = ToolOutput::Text(Value::from(fields.into_rest()).to_string());
    let (name, arguments) = (kind.to_owned(), "{}".to_owned());
    let call = ItemBody::FunctionCall { call_id: call_id.clone(), name, namespace: None, arguments };
    [call, ItemBody::FunctionCallOutput { call_id, output }]
}

/// Chat templates have a place for images only in the user's messages and in the results of tools.
fn only_texts(param: &str, parts: Vec<Content>) -> Result<Vec<Content>> {
    let Some(index) = parts.iter().position(|part| part.text().is_none()) else { return Ok(parts) };
    let what = "parts of type 'input_image' here. Put the image into a message of the user";
    Err(ApiError::unsupported(&format!("{param}[{index}].type"), what))
}

fn call_or_result(kind: &str, mut fields: Fields, has_database: bool) -> Result<ItemBody> {
    // OpenAI's schema has the id of this call in `id`, and its SDKs in `call_id`.
    let is_in_id = kind == "local_shell_call_output" && !fields.contains("call_id");
    let call_id = fields.required(if is_in_id { "id" } else { "call_id" });
    let namespace = fields.optional::<String>("namespace")?.filter(|name| !name.is_empty());
    Ok(match kind {
        "function_call" => ItemBody::FunctionCall {
            call_id: call_id?,
            name: fields.required("name")?,
            namespace,
            arguments: fields.required("arguments")?,
        },
        "function_call_output" => ItemBody::FunctionCallOutput {
            call_id: call_id?,
            output: text_or_parts(&mut fields, "output", has_database)?,
        },
        "custom_tool_call" => ItemBody::CustomToolCall {
            call_id: call_id?,
            name: fields.required("name")?,
            namespace,
            input: fields.required("input")?,
        },
        "custom_tool_call_output" => ItemBody::CustomToolCallOutput {
            call_id: call_id?,
            output: text_or_parts(&mut fields, "output", has_database)?,
        },
        "shell_call" => ItemBody::ShellCall { call_id: call_id?, action: fields.required("action")?, environment: () },
        "shell_call_output" => ItemBody::ShellCallOutput {
            call_id: call_id?,
            output: fields.required("output")?,
            max_output_length: fields.optional("max_output_length")?,
        },
        "local_shell_call" => ItemBody::LocalShellCall { call_id: call_id?, action: fields.required("action")? },
        "local_shell_call_output" => {
            ItemBody::LocalShellCallOutput { call_id: call_id?, output: ToolOutput::Text(fields.required("output")?) }
        }
        "apply_patch_call" => ItemBody::ApplyPatchCall { call_id: call_id?, operation: fields.required("operation")? },
        "apply_patch_call_output" => ItemBody::ApplyPatchCallOutput {
            call_id: call_id?,
            output: fields.optional("output")?,
            failed: fields.optional("status")? == Some(ItemStatus::Failed),
        },
        "computer_call" => ItemBody::ComputerCall {
            call_id: call_id?,
            action: fields.optional("action")?,
            actions: fields.optional("actions")?,
            pending_safety_checks: [],
        },
        "computer_call_output" => {
            let image_url = image_url(&mut Fields::of(&fields.param("output"), fields.required("output")?)?)?;
            ItemBody::ComputerCallOutput { call_id: call_id?, output: Content::ComputerScreenshot { image_url } }
        }
        "tool_search_call" => ItemBody::ToolSearchCall {
            call_id: call_id?,
            execution: "client".to_owned(),
            arguments: fields.required("arguments")?,
        },
        "tool_search_output" => {
            ItemBody::ToolSearchOutput { call_id: call_id?, execution: "client".to_owned(), tools: tools(&mut fields)? }
        }
        other => return Err(ApiError::unsupported(&fields.param("type"), &format!("items of type {}", quoted(other)))),
    })
}

fn tools(item: &mut Fields) -> Result<Vec<Value>> {
    Ok(definitions::read(&item.param("tools"), item.required("tools")?)?.1)
}

fn image_url(part: &mut Fields) -> Result<String> {
    if part.value("file_id").is_some() {
        return Err(ApiError::unsupported(&part.param("file_id"), "uploaded images. Send an image_url"));
    }
    part.required("image_url")
}

fn text_or_parts(fields: &mut Fields, name: &str, has_database: bool) -> Result<ToolOutput> {
    let param = fields.param(name);
    match fields.value(name).ok_or_else(|| missing(&param))? {
        Value::String(text) => Ok(ToolOutput::Text(text)),
        Value::Array(parts) => each(&param, parts, |fields| part(fields, has_database)).map(ToolOutput::Parts),
        _ => Err(ApiError::invalid(&param, format!("'{param}' must be a string or a list of parts."))),
    }
}

fn part(mut fields: Fields, takes_files: bool) -> Result<Content> {
    Ok(match fields.required::<String>("type")?.as_str() {
        "input_text" => Content::InputText { text: fields.required("text")? },
        "output_text" => Content::answer(fields.required("text")?),
        "reasoning_text" => Content::ReasoningText { text: fields.required("text")? },
        "summary_text" => Content::SummaryText { text: fields.required("text")? },
        "refusal" => Content::Refusal { refusal: fields.required("refusal")? },
        "input_file" if takes_files => file(fields)?,
        "input_file" => return Err(ApiError::unsupported(&fields.param("type"), "files without --database")),
        "input_image" => Content::InputImage {
            image_url: image_url(&mut fields)?,
            detail: fields.optional("detail")?.unwrap_or_else(|| "auto".to_owned()),
        },
        other => return Err(ApiError::unsupported(&fields.param("type"), &format!("parts of type {}", quoted(other)))),
    })
}

/// A part that the gateway has listed comes back with its text.
fn file(mut fields: Fields) -> Result<Content> {
    if fields.value("file_url").is_some() {
        return Err(ApiError::unsupported(&fields.param("file_url"), "fetching files. Send file_data or a file_id"));
    }
    let file_id = fields.optional::<String>("file_id")?;
    let file_data = fields.optional::<String>("file_data")?;
    let text = fields.optional::<String>("text")?.unwrap_or_default();
    if text.is_empty() && file_id.is_some() == file_data.is_some() {
        return Err(ApiError::invalid(&fields.param("type"), "An input_file needs either 'file_id' or 'file_data'."));
    }
    Ok(Content::InputFile { file_id, filename: fields.optional("filename")?.unwrap_or_default(), text, file_data })
}

//! Reads the items that clients send. Only what a prompt can contain is accepted, so that no stored item breaks later turns.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::Caller;
use super::fields::{Fields, missing};
use crate::error::{ApiError, Result, quoted};
use crate::ids::LogId;
use crate::item::{Content, Item, ItemBody, Speaker, ToolOutput};
use crate::store::Logs;

/// Maximum number of stored responses and conversations that the references of one request can point into.
const MAX_REFERENCED_LOGS: usize = 4096;

pub enum InputItem {
    New(ItemBody),
    /// The id of a stored item.
    Reference(String),
}

/// Reads `input` or `items`.
pub fn parse(param: &str, value: Option<Value>) -> Result<Vec<InputItem>> {
    match value {
        None => Ok(Vec::new()),
        Some(Value::String(text)) if param == "input" => {
            let content = vec![Content::InputText { text }];
            Ok(vec![InputItem::New(ItemBody::Message { role: Speaker::User, content })])
        }
        Some(Value::Array(items)) => each(param, items, item),
        Some(_) => Err(ApiError::invalid(param, format!("'{param}' must be a list of items."))),
    }
}

/// Replaces references by copies of their items, and gives all items new ids in `log`.
pub async fn resolve(caller: &Caller, input: Vec<InputItem>, log: LogId) -> Result<Vec<Item>> {
    let (mut items, mut read) = (Vec::with_capacity(input.len()), HashMap::<LogId, HashMap<String, ItemBody>>::new());
    for item in input {
        let body = match item {
            InputItem::New(body) => body,
            InputItem::Reference(_) if read.len() > MAX_REFERENCED_LOGS => {
                let message =
                    format!("References can point into {MAX_REFERENCED_LOGS} responses. Send the items instead.");
                return Err(ApiError::invalid("input", message));
            }
            InputItem::Reference(id) => {
                let unknown = || ApiError::not_found("Item", &id).at("input");
                let stored = match read.entry(LogId::of_member(&id).ok_or_else(unknown)?) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        let log = Logs::open(&caller.tenant).await?.read(*entry.key(), &caller.memory).await?;
                        let log = log.ok_or_else(unknown)?;
                        entry.insert(log.history.items().iter().map(|i| (i.id.clone(), i.body.clone())).collect())
                    }
                };
                // Taking the item keeps a short request from multiplying a large one.
                stored.remove(&id).ok_or_else(unknown)?
            }
        };
        items.push(Item::new(log, body));
    }
    Ok(items)
}

/// Checks that each result of a tool in `new` answers a call.
pub fn check_tool_outputs(param: &str, before: &[&Item], new: &[Item]) -> Result<()> {
    let mut calls = HashSet::new();
    for (index, item) in before.iter().copied().chain(new).enumerate() {
        match &item.body {
            ItemBody::FunctionCall { call_id, .. } => drop(calls.insert(call_id)),
            ItemBody::FunctionCallOutput { call_id, .. } if index >= before.len() && !calls.contains(call_id) => {
                let message = format!("No tool call found for function call output with call_id {}.", quoted(call_id));
                return Err(ApiError::invalid(param, message));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Reads each object of a list.
pub fn each<T>(param: &str, list: Vec<Value>, read: impl Fn(Fields) -> Result<T>) -> Result<Vec<T>> {
    list.into_iter().enumerate().map(|(index, value)| read(Fields::of(&format!("{param}[{index}]"), value)?)).collect()
}

fn item(mut fields: Fields) -> Result<InputItem> {
    let implied = if fields.contains("id") && !fields.contains("role") { "item_reference" } else { "message" };
    let body = match fields.optional::<String>("type")?.as_deref().unwrap_or(implied) {
        "item_reference" => return Ok(InputItem::Reference(fields.required("id")?)),
        "message" => {
            let role = fields.required("role")?;
            let content = match text_or_parts(&mut fields, "content")? {
                ToolOutput::Text(text) if role == Speaker::Assistant => {
                    vec![Content::OutputText { text, annotations: Vec::new() }]
                }
                ToolOutput::Text(text) => vec![Content::InputText { text }],
                ToolOutput::Parts(parts) => parts,
            };
            ItemBody::Message { role, content }
        }
        "function_call" => ItemBody::FunctionCall {
            call_id: fields.required("call_id")?,
            name: fields.required("name")?,
            arguments: fields.required("arguments")?,
        },
        "function_call_output" => ItemBody::FunctionCallOutput {
            call_id: fields.required("call_id")?,
            output: text_or_parts(&mut fields, "output")?,
        },
        "reasoning" => {
            let mut parts = |name| each(&fields.param(name), fields.optional(name)?.unwrap_or_default(), part);
            ItemBody::Reasoning { summary: parts("summary")?, content: parts("content")? }
        }
        other => return Err(ApiError::unsupported(&fields.param("type"), &format!("items of type {}", quoted(other)))),
    };
    Ok(InputItem::New(body))
}

fn text_or_parts(fields: &mut Fields, name: &str) -> Result<ToolOutput> {
    let param = fields.param(name);
    match fields.value(name).ok_or_else(|| missing(&param))? {
        Value::String(text) => Ok(ToolOutput::Text(text)),
        Value::Array(parts) => each(&param, parts, part).map(ToolOutput::Parts),
        _ => Err(ApiError::invalid(&param, format!("'{param}' must be a string or a list of parts."))),
    }
}

fn part(mut fields: Fields) -> Result<Content> {
    Ok(match fields.required::<String>("type")?.as_str() {
        "input_text" => Content::InputText { text: fields.required("text")? },
        "output_text" => Content::OutputText { text: fields.required("text")?, annotations: Vec::new() },
        "reasoning_text" => Content::ReasoningText { text: fields.required("text")? },
        "summary_text" => Content::SummaryText { text: fields.required("text")? },
        "refusal" => Content::Refusal { refusal: fields.required("refusal")? },
        "input_image" if fields.value("file_id").is_some() => {
            return Err(ApiError::unsupported(&fields.param("file_id"), "uploaded files. Send an image_url"));
        }
        "input_image" => Content::InputImage {
            image_url: fields.required("image_url")?,
            detail: fields.optional("detail")?.unwrap_or_else(|| "auto".to_owned()),
        },
        other => return Err(ApiError::unsupported(&fields.param("type"), &format!("parts of type {}", quoted(other)))),
    })
}

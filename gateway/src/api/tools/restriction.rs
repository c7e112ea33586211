//! A `tool_choice` that allows only some functions, which the engines cannot express. Tools open the prompt, so removing the others
//! would cost all hits. The model therefore sees them all. If it calls a forbidden one, it answers again in JSON, whose schema admits only
//! the allowed calls.

use serde_json::{Map, Value, json};

use super::built_in::record;
use super::definitions::Tool;
use super::toolbox::unwrapped;
use crate::engine::too_large;
use crate::error::{ApiError, Result};

#[derive(Clone, Default)]
pub struct Restriction {
    /// The parameters of each allowed function.
    allowed: Map<String, Value>,
    may_answer: bool,
    /// The chunks from the first call on, which the client must not see until all calls are known.
    held: Vec<String>,
    held_bytes: usize,
    /// The text of the second attempt.
    json: Option<String>,
    is_cut_off: bool,
}

impl Restriction {
    pub fn new(tools: &[&Tool], may_answer: bool) -> Self {
        let allowed = tools.iter().map(|tool| (tool.function_name().to_owned(), tool.function["parameters"].clone()));
        Self { allowed: allowed.collect(), may_answer, ..Self::default() }
    }

    pub fn is_violated_by(&self, chunk: &Value) -> bool {
        let mut names = calls_of(chunk).iter().filter_map(|call| call["function"]["name"].as_str());
        names.any(|name| !name.is_empty() && !self.allowed.contains_key(name))
    }

    /// Changes the request into that of the second attempt, and returns the instruction with which its prompt must end.
    pub fn enforce(&mut self, body: &mut Map<String, Value>) -> Result<String> {
        if self.json.replace(String::new()).is_some() {
            return Err(ignored());
        }
        self.held = Vec::new();
        self.held_bytes = 0;
        let mut definitions = Map::new();
        let mut embedded = |mut schema: Value| {
            let name = format!("schema{}", definitions.len());
            let path = format!("#/$defs/{name}");
            move_references(&mut schema, &path);
            definitions.insert(name, schema);
            json!({"$ref": path})
        };
        let call = |(name, schema): (&String, &Value)| {
            record(json!({"name": {"const": name}, "arguments": embedded(schema.clone())}), 2)
        };
        let mut forms: Vec<_> = self.allowed.iter().map(call).collect();
        let names = self.allowed.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        let mut note = format!(
            r#"Only these tools are allowed now: {names}. Reply in JSON: {{"name": ..., "arguments": {{...}}}} calls one."#
        );
        if self.may_answer {
            let schema = body.get("response_format").map_or_else(
                || json!({"type": "string"}),
                |format| format.pointer("/json_schema/schema").cloned().unwrap_or_else(|| json!({"type": "object"})),
            );
            forms.push(record(json!({"answer": embedded(schema)}), 1));
            note.push_str(r#" {"answer": ...} answers without a tool."#);
        }
        let format = json!({"name": "step", "schema": {"anyOf": forms, "$defs": definitions}});
        body.insert("response_format".to_owned(), json!({"type": "json_schema", "json_schema": format}));
        body.insert("tool_choice".to_owned(), "none".into());
        Ok(note)
    }

    /// Returns what can be passed on at once of a chunk that had `bytes`.
    pub fn hold(&mut self, mut chunk: Value, bytes: usize, max_bytes: usize) -> Result<Option<Value>> {
        if let Some(json) = &mut self.json {
            let [text, _] = ["/choices/0/delta/content", "/choices/0/logprobs"]
                .map(|path| chunk.pointer_mut(path).map(Value::take));
            json.extend(text.as_ref().and_then(Value::as_str));
            self.is_cut_off |= chunk["choices"][0]["finish_reason"] == "length";
            return if json.len() > max_bytes { Err(too_large(max_bytes)) } else { Ok(Some(chunk)) };
        }
        if self.held.is_empty() && calls_of(&chunk).is_empty() {
            return Ok(Some(chunk));
        }
        self.held_bytes += bytes;
        self.held.push(chunk.to_string());
        if self.held_bytes > max_bytes { Err(too_large(max_bytes)) } else { Ok(None) }
    }

    /// Passes on the remaining chunks at the end of the answer.
    pub fn release(self, mut add: impl FnMut(&Value) -> Result<()>) -> Result<()> {
        let parsed = |json: &String| serde_json::from_str::<Value>(json).unwrap_or_default();
        let Some(step) = self.json.as_ref().map(parsed) else {
            return self.held.iter().try_for_each(|chunk| add(&parsed(chunk)));
        };
        let delta = match (unwrapped(&step), step.get("answer").filter(|_| self.may_answer)) {
            (Some((name, arguments)), _) if self.allowed.contains_key(&name) => {
                json!({"tool_calls": [{"function": {"name": name, "arguments": arguments}}]})
            }
            (_, Some(answer)) => json!({"content": answer.as_str().map_or_else(|| answer.to_string(), str::to_owned)}),
            _ if self.is_cut_off => return Ok(()),
            _ => return Err(ignored()),
        };
        add(&json!({"choices": [{"delta": delta}]}))
    }
}

fn ignored() -> ApiError {
    ApiError::engine(
        "The model has called a tool that 'tool_choice' forbids, and the engine enforces no JSON schema. Remove it from 'tools'.",
    )
}

/// Keeps the references within a schema valid when it moves to `root`.
fn move_references(schema: &mut Value, root: &str) {
    if let Some(Value::String(target)) = schema.get_mut("$ref")
        && target.starts_with('#')
    {
        target.replace_range(..1, root);
    }
    match schema {
        Value::Object(fields) => fields.values_mut().for_each(|value| move_references(value, root)),
        Value::Array(values) => values.iter_mut().for_each(|value| move_references(value, root)),
        _ => {}
    }
}

fn calls_of(chunk: &Value) -> &[Value] {
    chunk["choices"][0]["delta"]["tool_calls"].as_array().map_or(&[], Vec::as_slice)
}

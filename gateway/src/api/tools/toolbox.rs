//! The tools of one turn, from its request and its history.
//!
//! An `additional_tools` item counts like the result of a search if a `tool_search` of the client precedes it.
//! Otherwise it extends `tools`, which within a conversation changes the beginning of the prompt.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::calls;
use super::definitions::{self, DISPATCHER, Tool, ToolKind};
use crate::error::{ApiError, Result, quoted};
use crate::item::ItemBody;

#[derive(Clone, Default)]
pub struct Toolbox {
    tools: Vec<Tool>,
    by_function: HashMap<String, usize>,
}

impl Toolbox {
    pub fn new(tools: Vec<Tool>) -> Result<Self> {
        let mut toolbox = Self::default();
        for tool in tools {
            if toolbox
                .get(tool.function_name())
                .is_some_and(|other| (other.kind, &other.name) != (tool.kind, &tool.name))
            {
                let message =
                    format!("The model would know two tools as {}. Rename one.", quoted(tool.function_name()));
                return Err(ApiError::invalid("tools", message));
            }
            toolbox.add(tool);
        }
        Ok(toolbox)
    }

    /// Adds the tools that the items of a history bring. Their positions must not matter, because a cut changes them.
    pub fn load(&mut self, items: &[&ItemBody]) {
        for item in items {
            let (ItemBody::AdditionalTools { tools, .. } | ItemBody::ToolSearchOutput { tools, .. }) = item else {
                continue;
            };
            let is_late = self.has_dispatcher();
            for mut tool in definitions::of_item(tools) {
                tool.is_deferred |= is_late;
                self.add(tool);
            }
        }
    }

    fn add(&mut self, tool: Tool) {
        let is_search = tool.kind == ToolKind::Search;
        let index = *self.by_function.entry(tool.function_name().to_owned()).or_insert(self.tools.len());
        match self.tools.get_mut(index) {
            None => self.tools.push(tool),
            Some(known) if known.is_deferred || !tool.is_deferred => *known = tool,
            Some(_) => {}
        }
        if is_search && self.get(DISPATCHER).is_none() {
            self.add(Tool::dispatcher());
        }
    }

    pub fn all(&self) -> &[Tool] {
        &self.tools
    }

    pub fn get(&self, function: &str) -> Option<&Tool> {
        self.by_function.get(function).map(|index| &self.tools[*index])
    }

    pub fn has_dispatcher(&self) -> bool {
        self.get(DISPATCHER).is_some_and(|tool| tool.kind == ToolKind::Dispatcher)
    }

    /// Without a search that the client executes, nothing could load a deferred tool later.
    pub fn is_declared(&self, tool: &Tool) -> bool {
        !(tool.is_deferred && self.has_dispatcher())
    }

    /// Returns the `tools` of the chat completion.
    pub fn declared(&self) -> Option<Value> {
        let tools = self.tools.iter().filter(|tool| self.is_declared(tool));
        (!self.tools.is_empty())
            .then(|| tools.map(|tool| json!({"type": "function", "function": tool.function})).collect())
    }

    /// A call that fits no tool stays that of a function, which the client can refuse.
    pub fn item_of(&self, call_id: String, mut name: String, mut arguments: String) -> ItemBody {
        if name == DISPATCHER && self.has_dispatcher() {
            (name, arguments) =
                unwrapped(&serde_json::from_str(&arguments).unwrap_or_default()).unwrap_or((name, arguments));
        }
        let item = self.get(&name).and_then(|tool| calls::to_item(tool, call_id.clone(), &arguments));
        item.unwrap_or(ItemBody::FunctionCall { call_id, name, namespace: None, arguments })
    }

    /// Returns an entry of `tool_calls`, if the item is a call.
    pub fn call_of(&self, item: &ItemBody) -> Option<Value> {
        let (mut name, mut arguments) = calls::to_function(item)?;
        // An unknown tool counts as deferred, or its calls would change once a search finds it.
        if self.has_dispatcher() && self.get(&name).is_none_or(|tool| tool.is_deferred) {
            arguments = format!(r#"{{"name":{},"arguments":{arguments}}}"#, Value::from(name));
            name = DISPATCHER.to_owned();
        }
        Some(json!({"id": item.call_id(), "type": "function", "function": {"name": name, "arguments": arguments}}))
    }
}

/// Reads `{"name": ..., "arguments": ...}`.
pub fn unwrapped(call: &Value) -> Option<(String, String)> {
    let arguments = match &call["arguments"] {
        Value::Null => "{}".to_owned(),
        Value::String(json) => json.clone(),
        other => other.to_string(),
    };
    Some((call["name"].as_str()?.to_owned(), arguments))
}

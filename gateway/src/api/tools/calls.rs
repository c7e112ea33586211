//! Translates between the items of calls and the arguments of functions.

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value, json};

use super::custom_input;
use super::definitions::{Tool, ToolKind, qualified};
use crate::item::ItemBody;

/// `None`: the arguments do not fit a built-in tool.
pub fn to_item(tool: &Tool, call_id: String, arguments: &str) -> Option<ItemBody> {
    let name = tool.name.clone();
    let namespace = tool.namespace.clone();
    Some(match tool.kind {
        ToolKind::Function => ItemBody::FunctionCall { call_id, name, namespace, arguments: arguments.to_owned() },
        ToolKind::Custom => {
            ItemBody::CustomToolCall { call_id, name, namespace, input: custom_input::whole(arguments) }
        }
        ToolKind::Shell => ItemBody::ShellCall { call_id, action: parsed(arguments)?, environment: () },
        ToolKind::LocalShell => ItemBody::LocalShellCall { call_id, action: parsed(arguments)? },
        ToolKind::ApplyPatch => ItemBody::ApplyPatchCall { call_id, operation: parsed(arguments)? },
        ToolKind::Computer => {
            let mut fields: Map<_, _> = parsed(arguments)?;
            let action = fields.shift_remove("action").and_then(|action| serde_json::from_value(action).ok());
            let actions = fields.shift_remove("actions").and_then(|actions| serde_json::from_value(actions).ok());
            (action.is_some() || actions.is_some()).then_some(ItemBody::ComputerCall {
                call_id,
                action,
                actions,
                pending_safety_checks: [],
            })?
        }
        ToolKind::Search => {
            ItemBody::ToolSearchCall { call_id, execution: "client".to_owned(), arguments: parsed(arguments)? }
        }
        ToolKind::Dispatcher => return None,
    })
}

/// Returns the name and the arguments that the model has written for a call.
pub fn to_function(item: &ItemBody) -> Option<(String, String)> {
    let (kind, mut arguments) = match item {
        ItemBody::FunctionCall { name, namespace, arguments, .. } => {
            // Engines refuse a history with arguments that are no object, such as those that `max_output_tokens` has cut off.
            let is_object = arguments.trim_start().starts_with('{') && parsed::<IgnoredAny>(arguments).is_some();
            return Some((qualified(namespace.as_deref(), name), if is_object { arguments } else { "{}" }.to_owned()));
        }
        ItemBody::CustomToolCall { name, namespace, input, .. } => {
            return Some((qualified(namespace.as_deref(), name), json!({"input": input}).to_string()));
        }
        ItemBody::ShellCall { action, .. } => (ToolKind::Shell, json!(action)),
        ItemBody::LocalShellCall { action, .. } => (ToolKind::LocalShell, json!(action)),
        ItemBody::ApplyPatchCall { operation, .. } => (ToolKind::ApplyPatch, json!(operation)),
        ItemBody::ComputerCall { action, actions, .. } => {
            (ToolKind::Computer, json!({"action": action, "actions": actions}))
        }
        ItemBody::ToolSearchCall { arguments, .. } => (ToolKind::Search, json!(arguments)),
        _ => return None,
    };
    match kind {
        ToolKind::LocalShell => arguments.as_object_mut()?.retain(|name, value| name != "type" && *value != json!({})),
        ToolKind::ApplyPatch if arguments["diff"].is_null() => arguments["diff"] = "".into(),
        ToolKind::Shell | ToolKind::Computer => remove_nulls(&mut arguments),
        _ => {}
    }
    Some((kind.function_name().to_owned(), arguments.to_string()))
}

fn parsed<T: DeserializeOwned>(arguments: &str) -> Option<T> {
    serde_json::from_str(arguments).ok()
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(values) => values.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

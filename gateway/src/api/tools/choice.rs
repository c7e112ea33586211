//! Translates `tool_choice`.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};

use super::definitions::{Tool, ToolKind, qualified};
use super::restriction::Restriction;
use super::toolbox::Toolbox;
use crate::error::{ApiError, Result, quoted};

/// Returns the `tool_choice` for the engine, and what that cannot express.
pub fn translate(
    choice: &Value,
    tools: &Toolbox,
    engine_takes_named_tool: bool,
) -> Result<(Value, Option<Restriction>)> {
    let (allowed, mode) =
        match (choice.as_str(), choice["type"].as_str(), choice["tools"].as_array(), choice["mode"].as_str()) {
            (Some(mode @ ("auto" | "none" | "required")), ..) => (tools.all().iter().collect(), mode),
            (_, Some("allowed_tools"), Some(named), Some(mode @ ("auto" | "none" | "required"))) => {
                (select(named, tools)?, mode)
            }
            (_, Some(kind), ..) if kind != "allowed_tools" => {
                (select(std::slice::from_ref(choice), tools)?, "required")
            }
            _ => {
                return Err(ApiError::unsupported(
                    "tool_choice",
                    &format!("the choice {}", quoted(&choice.to_string())),
                ));
            }
        };
    Ok(match (&allowed[..], mode) {
        ([], "required") => {
            let message = "'tool_choice' requires a call, but allows none of the 'tools' that a client executes. The gateway \
                runs no hosted tools.";
            return Err(ApiError::invalid("tool_choice", message));
        }
        ([], _) | (_, "none") => ("none".into(), None),
        ([only], "required") if choice.is_object() && engine_takes_named_tool && tools.is_declared(only) => {
            (json!({"type": "function", "function": {"name": only.function_name()}}), None)
        }
        _ => (mode.into(), (allowed.len() < tools.all().len()).then(|| Restriction::new(&allowed, mode == "auto"))),
    })
}

/// Skips hosted tools. A member of a namespace is also found as `namespace.name`, or by its name alone.
fn select<'a>(named: &[Value], tools: &'a Toolbox) -> Result<Vec<&'a Tool>> {
    let mut members = HashMap::new();
    for tool in tools.all().iter().rev() {
        if let Some(namespace) = &tool.namespace {
            members.extend([(tool.name.clone(), tool), (format!("{namespace}.{}", tool.name), tool)]);
        }
    }
    let mut functions = HashSet::new();
    let mut namespaces = HashSet::new();
    for entry in named {
        let [kind, name] = ["type", "name"].map(|field| entry[field].as_str().unwrap_or_default());
        match ToolKind::of(if kind.is_empty() { "function" } else { kind }) {
            Some(ToolKind::Function | ToolKind::Custom) => {
                let name = qualified(entry["namespace"].as_str(), name);
                let tool = tools.get(&name).or(members.get(&name).copied()).ok_or_else(|| {
                    ApiError::invalid(
                        "tool_choice",
                        format!("'tool_choice' names {}, which is not in 'tools'.", quoted(&name)),
                    )
                })?;
                functions.insert(tool.function_name());
            }
            Some(kind) => functions
                .extend(tools.get(kind.function_name()).filter(|tool| tool.kind == kind).map(Tool::function_name)),
            None => namespaces.extend((kind == "namespace").then_some(name)),
        }
    }
    let is_named = |tool: &&Tool| {
        functions.contains(tool.function_name())
            || tool.namespace.as_deref().is_some_and(|name| namespaces.contains(name))
    };
    Ok(tools.all().iter().filter(is_named).collect())
}

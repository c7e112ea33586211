//! Reads a list of tools, and describes each as a function.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::built_in::{self, Signature};
use crate::api::fields::{Fields, fill_in};
use crate::error::{ApiError, Result, quoted};

/// The function through which the model calls the tools that a search has found.
pub const DISPATCHER: &str = "call_found_tool";
/// Each tool of a namespace repeats its name.
const MAX_NAMESPACE_BYTES: usize = 256;
const MAX_WARNINGS: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ToolKind {
    Function,
    Custom,
    Shell,
    LocalShell,
    ApplyPatch,
    Computer,
    Search,
    Dispatcher,
}

impl ToolKind {
    /// `None` for a type that no client executes.
    pub fn of(name: &str) -> Option<Self> {
        Some(match name {
            "function" => Self::Function,
            "custom" => Self::Custom,
            "shell" => Self::Shell,
            "local_shell" => Self::LocalShell,
            "apply_patch" => Self::ApplyPatch,
            "computer" | "computer_use" | "computer_use_preview" => Self::Computer,
            "tool_search" => Self::Search,
            _ => return None,
        })
    }

    /// Empty if the client names the tool.
    pub fn function_name(self) -> &'static str {
        match self {
            Self::Function | Self::Custom => "",
            Self::Shell => "shell",
            Self::LocalShell => "local_shell",
            Self::ApplyPatch => "apply_patch",
            Self::Computer => "computer",
            Self::Search => "tool_search",
            Self::Dispatcher => DISPATCHER,
        }
    }
}

#[derive(Clone)]
pub struct Tool {
    pub kind: ToolKind,
    pub name: String,
    pub namespace: Option<String>,
    pub is_deferred: bool,
    /// The function's definition, in the format of a chat completion.
    pub function: Value,
}

impl Tool {
    fn new(kind: ToolKind, namespace: Option<&str>, name: String, (description, parameters): Signature) -> Self {
        let function =
            json!({"name": qualified(namespace, &name), "description": description, "parameters": parameters});
        Self { kind, name, namespace: namespace.map(str::to_owned), is_deferred: false, function }
    }

    pub fn dispatcher() -> Self {
        Self::new(ToolKind::Dispatcher, None, DISPATCHER.to_owned(), built_in::dispatcher())
    }

    pub fn function_name(&self) -> &str {
        self.function["name"].as_str().unwrap_or_default()
    }
}

/// Returns the name of a tool's function.
pub fn qualified(namespace: Option<&str>, name: &str) -> String {
    namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}__{name}"))
}

/// Returns the parsed tools, and the list for the reply, which omits the hosted tools.
pub fn read(param: &str, list: Vec<Value>) -> Result<(Vec<Tool>, Vec<Value>)> {
    let mut tools = Vec::new();
    let mut shown = Vec::new();
    for (index, mut given) in list.into_iter().enumerate() {
        let fields = Fields::of(&format!("{param}[{index}]"), given.clone())?;
        if given["type"] == "namespace" {
            tools.extend(members(fields)?);
            fill_in(&mut given, json!({"description": ""}));
        } else {
            let Some(tool) = tool(fields, None)? else { continue };
            if tool.kind == ToolKind::Function {
                fill_in(&mut given, json!({"description": null, "parameters": null, "strict": null}));
            }
            tools.push(tool);
        }
        shown.push(given);
    }
    Ok((tools, shown))
}

/// For the list of an item, which was checked when it arrived.
pub fn of_item(list: &[Value]) -> Vec<Tool> {
    read("", list.to_vec()).unwrap_or_default().0
}

fn members(mut namespace: Fields) -> Result<Vec<Tool>> {
    let name: String = namespace.required("name")?;
    if name.len() > MAX_NAMESPACE_BYTES {
        let message =
            format!("The name of a namespace has {} bytes, and the limit is {MAX_NAMESPACE_BYTES}.", name.len());
        return Err(ApiError::invalid(&namespace.param("name"), message));
    }
    let mut tools: Vec<_> =
        namespace.list("tools", |member| tool(member, Some(&name)))?.into_iter().flatten().collect();
    let about = namespace.optional::<String>("description")?.filter(|about| !about.is_empty());
    if let (Some(about), Some(Value::String(own))) =
        (about, tools.first_mut().map(|first| &mut first.function["description"]))
    {
        own.insert_str(0, &format!("All tools {}: {about}\n\n", qualified(Some(&name), "*")));
    }
    Ok(tools)
}

/// `None` for a hosted tool.
fn tool(mut fields: Fields, namespace: Option<&str>) -> Result<Option<Tool>> {
    let type_name: String = fields.required("type")?;
    let environment = fields.value("environment").unwrap_or_default();
    let kind = ToolKind::of(&type_name).filter(|kind| match kind {
        ToolKind::Shell => environment.is_null() || environment["type"] == "local",
        ToolKind::Search => fields.value("execution").is_some_and(|place| place == "client"),
        _ => true,
    });
    let (kind, name) = match kind {
        Some(kind @ (ToolKind::Function | ToolKind::Custom)) => (kind, fields.required("name")?),
        Some(kind) if namespace.is_none() => (kind, kind.function_name().to_owned()),
        // Hosted tools have no name, unlike a function with a misspelled type.
        None if namespace.is_none() && !fields.contains("name") => {
            warn_of_hosted(&type_name);
            return Ok(None);
        }
        _ => {
            let what = format!("a tool of type {} with a name or in a namespace", quoted(&type_name));
            return Err(ApiError::unsupported(&fields.param("type"), &what));
        }
    };
    let description = fields.optional::<String>("description")?;
    let parameters = fields.optional::<Map<_, _>>("parameters")?.map(Value::Object);
    let signature = match kind {
        ToolKind::Function | ToolKind::Dispatcher => {
            (description.unwrap_or_default(), parameters.unwrap_or_else(|| json!({"type": "object", "properties": {}})))
        }
        ToolKind::Custom => {
            built_in::custom(description.unwrap_or_default(), &fields.value("format").unwrap_or_default())
        }
        ToolKind::Shell => built_in::shell(&environment["skills"]),
        ToolKind::LocalShell => built_in::local_shell(),
        ToolKind::ApplyPatch => built_in::apply_patch(),
        ToolKind::Computer if type_name == "computer" => built_in::computer(),
        ToolKind::Computer => built_in::computer_preview(
            environment.as_str().unwrap_or("desktop"),
            fields.required("display_width")?,
            fields.required("display_height")?,
        ),
        ToolKind::Search => built_in::search(description, parameters),
    };
    let mut tool = Tool::new(kind, namespace, name, signature);
    tool.is_deferred = fields.optional("defer_loading")?.unwrap_or(false);
    // vLLM enforces the schema only for strict tools.
    let has_own_schema = !matches!(kind, ToolKind::Function | ToolKind::Search);
    if let Some(is_strict) = fields.optional("strict")?.or(has_own_schema.then_some(true)) {
        tool.function["strict"] = Value::Bool(is_strict);
    }
    Ok(Some(tool))
}

/// Warns once for each type of tool, because agents send the same ones with every request.
fn warn_of_hosted(type_name: &str) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut warned = WARNED.lock();
    let name = quoted(type_name);
    if warned.len() < MAX_WARNINGS && warned.insert(name.clone()) {
        tracing::warn!(r#type = ?name, "a hosted tool is left out of the prompts: offer a tool that the client executes instead");
    }
}

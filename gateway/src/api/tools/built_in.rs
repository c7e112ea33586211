//! Descriptions and parameters for the tools that OpenAI's models know from their training.

use serde_json::{Value, json};

pub type Signature = (String, Value);

/// The first `required` properties are required.
pub fn record(properties: Value, required: usize) -> Value {
    let names: Vec<_> = properties.as_object().into_iter().flat_map(|all| all.keys()).take(required).collect();
    json!({"type": "object", "properties": properties, "required": names, "additionalProperties": false})
}

fn text() -> Value {
    json!({"type": "string"})
}

fn integer() -> Value {
    json!({"type": "integer"})
}

fn list(items: Value) -> Value {
    json!({"type": "array", "items": items})
}

fn one_of(names: &[&str]) -> Value {
    json!({"type": "string", "enum": names})
}

pub fn custom(mut description: String, format: &Value) -> Signature {
    description.push_str("\n\nPass the raw text as the string `input`.");
    if let (Some(syntax), Some(grammar)) = (format["syntax"].as_str(), format["definition"].as_str()) {
        description.extend([" It must match this ", syntax, " grammar:\n", grammar]);
    }
    (description.trim_start().to_owned(), record(json!({"input": text()}), 1))
}

pub fn shell(skills: &Value) -> Signature {
    let mut description = "Runs shell commands one after the other, and returns their output.".to_owned();
    if skills.get(0).is_some() {
        description.extend([" To use one of these skills, read SKILL.md in its path: ", &skills.to_string()]);
    }
    (description, record(json!({"commands": list(text()), "timeout_ms": integer(), "max_output_length": integer()}), 1))
}

pub fn local_shell() -> Signature {
    let description = "Runs a program, and returns its output. `command` is the program followed by its arguments.";
    let properties = json!({"command": list(text()), "working_directory": text(), "timeout_ms": integer()});
    (description.to_owned(), record(properties, 1))
}

pub fn apply_patch() -> Signature {
    let description = "Creates, updates or deletes a file. To create one, `diff` is its lines, each after a '+'. To update one, \
        `diff` consists of hunks without line numbers: a line '@@', and then lines that begin with ' ' (context), '-' (removed) or \
        '+' (added). To delete one, `diff` is empty.";
    let kinds = one_of(&["create_file", "update_file", "delete_file"]);
    (description.to_owned(), record(json!({"type": kinds, "path": text(), "diff": text()}), 3))
}

pub fn computer() -> Signature {
    let description =
        "Operates a computer with mouse and keyboard, and returns a screenshot. Coordinates are its pixels.";
    (description.to_owned(), record(json!({"actions": list(computer_action())}), 1))
}

pub fn computer_preview(environment: &str, width: u32, height: u32) -> Signature {
    let description = format!("{} The screen ({environment}) is {width} wide and {height} high.", computer().0);
    (description, record(json!({"action": computer_action()}), 1))
}

fn computer_action() -> Value {
    let n = integer();
    let buttons = one_of(&["left", "right", "wheel", "back", "forward"]);
    let actions = [
        json!({"type": one_of(&["screenshot", "wait"])}),
        json!({"type": one_of(&["click"]), "button": buttons, "x": n, "y": n}),
        json!({"type": one_of(&["double_click", "move"]), "x": n, "y": n}),
        json!({"type": one_of(&["drag"]), "path": list(record(json!({"x": n, "y": n}), 2))}),
        json!({"type": one_of(&["scroll"]), "x": n, "y": n, "scroll_x": n, "scroll_y": n}),
        json!({"type": one_of(&["keypress"]), "keys": list(text())}),
        json!({"type": one_of(&["type"]), "text": text()}),
    ];
    json!({"anyOf": actions.map(|properties| record(properties, usize::MAX))})
}

pub fn search(description: Option<String>, parameters: Option<Value>) -> Signature {
    let description = description.unwrap_or_else(|| "Searches for further tools.".to_owned());
    (description, parameters.unwrap_or_else(|| record(json!({"query": text()}), 1)))
}

pub fn dispatcher() -> Signature {
    let description = "Calls a tool that is not in this list, but that tool_search or a later message has described.";
    let properties = json!({"name": text(), "arguments": {"type": "object", "additionalProperties": true}});
    (description.to_owned(), record(properties, 2))
}

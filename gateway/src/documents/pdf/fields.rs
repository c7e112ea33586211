//! Reads the values of form fields, for files that do not draw them or whose drawing hides what was chosen.

use hayro_syntax::object::{Array, Dict, Object};

use super::encoding::name;
use super::objects::{self, inherited};

const MULTILINE: i32 = 1 << 12;
/// The flag of a field whose value viewers conceal.
const PASSWORD: i32 = 1 << 13;
/// The flag of a list that drops down, and otherwise shows only its value.
const COMBO: i32 = 1 << 17;

/// An option of a list, which can show another text than the one that it stores.
struct Choice {
    stored: String,
    shown: String,
}

/// A list box shows all its options, and only a colour tells which of them are selected.
pub fn is_list_box(field: &Dict<'_>) -> bool {
    let kind = inherited(field, "FT").and_then(Object::into_name);
    kind.is_some_and(|kind| *kind == *b"Ch") && flags(field) & COMBO == 0 && !choices(field).is_empty()
}

/// Viewers show a single line in the middle of its field, and anything else from the top.
pub fn is_centred(field: &Dict<'_>) -> bool {
    name(field, "Subtype") == "Widget" && flags(field) & MULTILINE == 0 && !is_list_box(field)
}

pub fn text(field: &Dict<'_>) -> Option<String> {
    if name(field, "Subtype") == "FreeText" {
        return objects::text(field.get("Contents")?);
    }
    let values = inherited(field, "V").map(texts).unwrap_or_default();
    let mut choices = choices(field).into_iter();
    if is_list_box(field) {
        let mark = |choice: &Choice| if values.contains(&choice.stored) { '☒' } else { '☐' };
        return Some(choices.map(|choice| format!("{} {}", mark(&choice), choice.shown)).collect::<Vec<_>>().join(" "));
    }
    let value = values.into_iter().next().filter(|_| flags(field) & PASSWORD == 0)?;
    Some(choices.find(|choice| choice.stored == value).map_or(value, |choice| choice.shown))
}

fn flags(field: &Dict<'_>) -> i32 {
    inherited(field, "Ff").and_then(Object::into_i32).unwrap_or(0)
}

fn choices(field: &Dict<'_>) -> Vec<Choice> {
    let choice = |texts: Vec<String>| Some(Choice { stored: texts.first()?.clone(), shown: texts.last()?.clone() });
    let options = inherited(field, "Opt").and_then(Object::into_array);
    options.iter().flat_map(Array::iter::<Object<'_>>).map(texts).filter_map(choice).collect()
}

/// Decodes a string or an array of strings.
fn texts(object: Object<'_>) -> Vec<String> {
    match object {
        Object::Array(strings) => strings.iter().filter_map(objects::text).collect(),
        other => objects::text(other).into_iter().collect(),
    }
}

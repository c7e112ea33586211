//! Pages of items.

use serde_json::{Value, json};

use crate::error::{ApiError, Result};
use crate::item::Item;

const DEFAULT_LIMIT: usize = 20;
const MAX_LIMIT: usize = 100;

/// Returns the page of `items`, which are oldest first, that the query of a request selects.
pub fn page(mut items: Vec<&Item>, query: &str) -> Result<Value> {
    let (mut limit, mut is_ascending, mut after) = (DEFAULT_LIMIT, false, None);
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*name, &*value) {
            ("limit", _) => {
                let wrong = || ApiError::invalid("limit", format!("'limit' must be between 1 and {MAX_LIMIT}."));
                limit = value.parse().ok().filter(|limit| (1..=MAX_LIMIT).contains(limit)).ok_or_else(wrong)?;
            }
            ("order", "asc" | "desc") => is_ascending = value == "asc",
            ("order", _) => return Err(ApiError::invalid("order", "'order' must be 'asc' or 'desc'.")),
            ("after", _) => after = Some(value),
            _ => {}
        }
    }
    if !is_ascending {
        items.reverse();
    }
    let first = match after {
        Some(id) => {
            let found = items.iter().position(|item| item.id == id);
            1 + found.ok_or_else(|| ApiError::not_found("Item", &id).at("after"))?
        }
        None => 0,
    };
    let end = items.len().min(first + limit);
    Ok(list(&items[first..end], end < items.len()))
}

pub fn list(items: &[&Item], has_more: bool) -> Value {
    let (first_id, last_id) = (items.first().map(|item| &item.id), items.last().map(|item| &item.id));
    json!({"object": "list", "data": items, "first_id": first_id, "last_id": last_id, "has_more": has_more})
}

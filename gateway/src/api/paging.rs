//! Pages of lists.

use axum::response::Response;
use serde::Serialize;
use serde_json::json;

use crate::error::{ApiError, Result, json_response};
use crate::store::Page;

const DEFAULT_LIMIT: usize = 20;
const MAX_LIMIT: usize = 100;

/// Reads the query of a request.
pub fn page(query: &str) -> Result<Page> {
    page_within(query, DEFAULT_LIMIT, MAX_LIMIT)
}

pub fn page_within(query: &str, limit: usize, max_limit: usize) -> Result<Page> {
    let mut page = Page { limit, is_ascending: false, after: None };
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*name, &*value) {
            ("limit", _) => {
                let wrong = || ApiError::invalid("limit", format!("'limit' must be between 1 and {max_limit}."));
                page.limit = value.parse().ok().filter(|limit| (1..=max_limit).contains(limit)).ok_or_else(wrong)?;
            }
            ("order", "asc" | "desc") => page.is_ascending = value == "asc",
            ("order", _) => return Err(ApiError::invalid("order", "'order' must be 'asc' or 'desc'.")),
            ("after", _) => page.after = Some(value.into_owned()),
            _ => {}
        }
    }
    Ok(page)
}

pub fn list((rows, has_more): (Vec<impl Serialize>, bool)) -> Response {
    let data = json!(rows);
    let first_id = &data[0]["id"];
    let last_id = &data[rows.len().saturating_sub(1)]["id"];
    json_response(
        &json!({"object": "list", "data": data, "first_id": first_id, "last_id": last_id, "has_more": has_more}),
    )
}

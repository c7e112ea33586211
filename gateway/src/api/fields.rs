//! Takes the fields of a JSON object one by one, so that each error names its `param`.

use std::ops::RangeInclusive;

use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::error::{ApiError, Result, quoted};
use crate::store::EndUsers;

/// OpenAI's limits for `metadata`.
const MAX_PAIRS: usize = 16;
const MAX_KEY_CHARS: usize = 64;
const MAX_VALUE_CHARS: usize = 512;
/// Longest explanation of a wrong value, in characters. It can quote the value.
const MAX_CAUSE: usize = 200;
pub const USER_FIELDS: [&str; 2] = ["safety_identifier", "user"];
const MAX_USER_BYTES: usize = 1024;

pub struct Fields {
    /// Where the object is in the request, such as `input[2]`. Empty for the body.
    path: String,
    rest: Map<String, Value>,
}

impl Fields {
    pub fn new(path: &str, rest: Map<String, Value>) -> Self {
        Self { path: path.to_owned(), rest }
    }

    pub fn of(path: &str, value: Value) -> Result<Self> {
        match value {
            Value::Object(object) => Ok(Self::new(path, object)),
            _ => Err(ApiError::invalid(path, format!("'{path}' must be an object."))),
        }
    }

    pub fn param(&self, name: &str) -> String {
        if self.path.is_empty() { name.to_owned() } else { format!("{}.{name}", self.path) }
    }

    /// A `null` counts as absent.
    pub fn value(&mut self, name: &str) -> Option<Value> {
        self.rest.shift_remove(name).filter(|value| !value.is_null())
    }

    pub fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>> {
        self.value(name).map(serde_json::from_value).transpose().map_err(|error| {
            let param = self.param(name);
            let cause = error.to_string().chars().take(MAX_CAUSE).collect::<String>();
            ApiError::invalid(&param, format!("Invalid '{param}': {cause}."))
        })
    }

    pub fn required<T: DeserializeOwned>(&mut self, name: &str) -> Result<T> {
        self.optional(name)?.ok_or_else(|| missing(&self.param(name)))
    }

    /// Reads each object of a list, which may be absent.
    pub fn list<T>(&mut self, name: &str, read: impl Fn(Fields) -> Result<T>) -> Result<Vec<T>> {
        each(&self.param(name), self.optional(name)?.unwrap_or_default(), read)
    }

    pub fn number(&mut self, name: &str, range: RangeInclusive<f64>) -> Result<Option<f64>> {
        match self.optional(name)? {
            Some(number) if !range.contains(&number) => {
                let param = self.param(name);
                let (low, high) = range.into_inner();
                Err(ApiError::invalid(&param, format!("'{param}' must be between {low} and {high}, not {number}.")))
            }
            number => Ok(number),
        }
    }

    pub fn metadata(&mut self) -> Result<Map<String, Value>> {
        let metadata: Map<String, Value> = self.optional("metadata")?.unwrap_or_default();
        let fits = |(key, value): (&String, &Value)| {
            key.chars().count() <= MAX_KEY_CHARS && value.as_str().is_some_and(|v| v.chars().count() <= MAX_VALUE_CHARS)
        };
        if metadata.len() <= MAX_PAIRS && metadata.iter().all(fits) {
            return Ok(metadata);
        }
        let message = format!(
            "'metadata' holds at most {MAX_PAIRS} strings of {MAX_VALUE_CHARS} characters, with keys of {MAX_KEY_CHARS}."
        );
        Err(ApiError::invalid("metadata", message))
    }

    pub fn users(&mut self) -> Result<EndUsers> {
        let mut users = EndUsers::default();
        for field in USER_FIELDS {
            let name = self.optional::<String>(field)?.unwrap_or_default();
            if name.len() > MAX_USER_BYTES {
                return Err(ApiError::invalid(
                    field,
                    format!("'{field}' has {} bytes, and the limit is {MAX_USER_BYTES}.", name.len()),
                ));
            }
            users.names.extend(Some(name).filter(|name| !name.is_empty()));
        }
        Ok(users)
    }

    pub fn rest(&self) -> &Map<String, Value> {
        &self.rest
    }

    pub fn contains(&self, name: &str) -> bool {
        self.rest.contains_key(name)
    }

    pub fn into_rest(self) -> Map<String, Value> {
        self.rest
    }

    /// Refuses the fields that nobody has taken, which the client would otherwise believe to have an effect.
    pub fn finish(self) -> Result<()> {
        match self.rest.iter().find(|(_, value)| !value.is_null()) {
            Some((name, _)) => {
                let param = self.param(&name.chars().take(MAX_CAUSE).collect::<String>());
                Err(ApiError::unsupported(&param, &format!("the parameter {}", quoted(&param))))
            }
            None => Ok(()),
        }
    }
}

/// Reads each object of a list.
pub fn each<T>(param: &str, list: Vec<Value>, read: impl Fn(Fields) -> Result<T>) -> Result<Vec<T>> {
    list.into_iter().enumerate().map(|(index, value)| read(Fields::of(&format!("{param}[{index}]"), value)?)).collect()
}

/// Gives an object the fields that it lacks, because the schemas of replies require more than those of requests.
pub fn fill_in(object: &mut Value, defaults: Value) {
    let (Value::Object(fields), Value::Object(defaults)) = (object, defaults) else { return };
    for (name, default) in defaults {
        if fields.get(&name).is_none_or(Value::is_null) {
            fields.insert(name, default);
        }
    }
}

pub fn missing(param: &str) -> ApiError {
    let message = format!("Missing required parameter: '{param}'.");
    ApiError::new(StatusCode::BAD_REQUEST, "missing_required_parameter", message).at(param)
}

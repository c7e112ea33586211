//! A `tool_choice` that allows only some functions, which the engines cannot express. Tools open the prompt, so removing the others
//! would cost all hits. The model therefore sees them all, and answers again without the others only if it calls one of those.

use serde_json::Value;

use crate::engine::too_large;
use crate::error::Result;

#[derive(Clone)]
pub struct Restriction {
    pub functions: Vec<Value>,
    /// The chunks from the first call on, which the client must not see until all calls are known.
    pub held: Vec<Value>,
    held_bytes: usize,
}

impl Restriction {
    pub fn new(functions: Vec<Value>) -> Self {
        Self { functions, held: Vec::new(), held_bytes: 0 }
    }

    pub fn is_violated_by(&self, chunk: &Value) -> bool {
        let mut names = calls_of(chunk).iter().filter_map(|call| call["function"]["name"].as_str());
        names.any(|name| !name.is_empty() && self.functions.iter().all(|allowed| allowed["function"]["name"] != name))
    }

    /// Returns the chunk, which had `bytes`, if it can be passed on at once.
    pub fn hold(&mut self, chunk: Value, bytes: usize, max_bytes: usize) -> Result<Option<Value>> {
        if self.held.is_empty() && calls_of(&chunk).is_empty() {
            return Ok(Some(chunk));
        }
        self.held_bytes += bytes;
        self.held.push(chunk);
        if self.held_bytes > max_bytes { Err(too_large(max_bytes)) } else { Ok(None) }
    }
}

fn calls_of(chunk: &Value) -> &[Value] {
    chunk["choices"][0]["delta"]["tool_calls"].as_array().map_or(&[], Vec::as_slice)
}

//! The log probabilities of an answer's tokens.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// OpenAI's value for an impossible token, for which llama.cpp can send `null`.
const IMPOSSIBLE: f32 = -9999.0;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LogProb {
    #[serde(flatten)]
    chosen: ScoredToken,
    top_logprobs: Vec<ScoredToken>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct ScoredToken {
    token: String,
    logprob: f32,
    bytes: Vec<u8>,
}

impl LogProb {
    /// Reads an entry of a chat completion, with at most `top` alternatives.
    pub fn of_chat(entry: &Value, top: usize) -> Self {
        let others = entry["top_logprobs"].as_array().into_iter().flatten().take(top);
        Self { chosen: ScoredToken::of_chat(entry), top_logprobs: others.map(ScoredToken::of_chat).collect() }
    }

    /// Estimates the length of its JSON.
    pub fn json_bytes(&self) -> usize {
        self.top_logprobs.iter().chain([&self.chosen]).map(|it| 64 + it.token.len() + 4 * it.bytes.len()).sum()
    }
}

impl ScoredToken {
    fn of_chat(entry: &Value) -> Self {
        let token = entry["token"].as_str().unwrap_or_default();
        Self {
            token: token.to_owned(),
            logprob: entry["logprob"].as_f64().map_or(IMPOSSIBLE, |value| (value as f32).clamp(IMPOSSIBLE, 0.0)),
            bytes: Vec::deserialize(&entry["bytes"]).unwrap_or_else(|_| token.into()),
        }
    }
}

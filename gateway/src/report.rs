//! What the log and the metrics learn about a request. None of it is a user's text.

use std::sync::{Arc, OnceLock};

use axum::http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;

use crate::error::ApiError;
use crate::meters;

#[derive(Default)]
pub struct Report {
    /// Known once the request's key is.
    pub tenant: OnceLock<String>,
    /// The client's headers that go to the engine.
    pub headers: HeaderMap,
    pub outcome: Mutex<RequestOutcome>,
}

#[derive(Clone, Copy, Default)]
pub struct RequestOutcome {
    /// The status and code of an error, even if a stream has begun with 200.
    pub error: Option<(StatusCode, &'static str)>,
    /// A client that leaves from here on has not cancelled anything.
    pub is_answered: bool,
    /// Cached, computed and generated tokens.
    pub tokens: Option<[u64; 3]>,
}

impl Report {
    pub fn fail(&self, error: &ApiError) {
        self.outcome.lock().error = Some((error.status, error.code));
    }
}

/// The counts in one reply of the engine.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenCounts {
    prompt: u64,
    pub cached: u64,
    pub generated: u64,
}

impl TokenCounts {
    /// Takes a reply or event in the format of OpenAI, Anthropic or llama.cpp. Their counts are cumulative.
    pub fn observe(&mut self, reply: &Value) {
        // llama-server answers several prompts with a list.
        for answer in reply.as_array().into_iter().flatten() {
            let mut one = Self::default();
            one.observe(answer);
            self.prompt = self.prompt.saturating_add(one.prompt);
            self.cached = self.cached.saturating_add(one.cached);
            self.generated = self.generated.saturating_add(one.generated);
        }
        let usage = reply.get("usage").unwrap_or(&reply["message"]["usage"]);
        let timings = &reply["timings"];
        if usage.is_null() && timings.is_null() {
            return;
        }
        let sum =
            |of: &Value, names: &[&str]| names.iter().filter_map(|name| of[name].as_u64()).fold(0, u64::saturating_add);
        self.prompt = (self.prompt.max(sum(usage, &["prompt_tokens"])))
            .max(sum(usage, &["input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"]))
            .max(sum(timings, &["cache_n", "prompt_n"]));
        self.cached = (self.cached.max(sum(&usage["prompt_tokens_details"], &["cached_tokens"])))
            .max(sum(usage, &["cache_read_input_tokens"]))
            .max(sum(timings, &["cache_n"]));
        self.generated = (self.generated.max(sum(usage, &["completion_tokens"])))
            .max(sum(usage, &["output_tokens"]))
            .max(sum(timings, &["predicted_n"]));
    }

    pub fn computed(&self) -> u64 {
        self.prompt.saturating_sub(self.cached)
    }
}

/// Reports its counts when it is dropped, so that a cancelled reply counts too.
pub struct Tally {
    pub counts: TokenCounts,
    pub report: Arc<Report>,
}

impl Drop for Tally {
    fn drop(&mut self) {
        if self.counts == TokenCounts::default() {
            return;
        }
        let counts = [self.counts.cached, self.counts.computed(), self.counts.generated];
        let tenant = self.report.tenant.get().cloned().unwrap_or_default();
        let mut outcome = self.report.outcome.lock();
        for ((sum, count), name) in outcome.tokens.get_or_insert_default().iter_mut().zip(counts).zip(meters::TOKENS) {
            *sum = sum.saturating_add(count);
            metrics::counter!(name, "tenant" => tenant.clone()).increment(count);
        }
    }
}

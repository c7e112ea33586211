//! Corrects the token counts in a reply. When the gateway prefills part of a prompt in advance, the engine reports
//! those tokens as cache hits, although they were computed for this request.

use std::time::Duration;

use serde_json::Value;

#[derive(Default)]
pub struct Usage {
    /// The number of cached tokens that the engine has reported.
    pub cached: Option<usize>,
    pub generated: Option<usize>,
    tokens_ahead: u64,
    time_ahead: Duration,
}

impl Usage {
    pub fn add_ahead(&mut self, tokens: usize, time: Duration) {
        self.tokens_ahead += tokens as u64;
        self.time_ahead += time;
    }

    pub fn needs_correction(&self) -> bool {
        self.tokens_ahead > 0
    }

    /// Takes a reply or one of its chunks.
    pub fn observe(&mut self, reply: &mut Value) {
        let count = |name: &str| reply["timings"][name].as_u64().map(|count| count as usize);
        self.cached = self.cached.max(count("cache_n"));
        self.generated = self.generated.max(count("predicted_n"));
        if !self.needs_correction() {
            return;
        }
        for path in ["/timings/cache_n", "/usage/prompt_tokens_details/cached_tokens", "/prompt_progress/cache"] {
            if let Some(field) = reply.pointer_mut(path) {
                *field = field.as_u64().unwrap_or(0).saturating_sub(self.tokens_ahead).into();
            }
        }
        if let Some(timings) = reply.get_mut("timings").filter(|timings| timings.is_object()) {
            let tokens = timings["prompt_n"].as_u64().unwrap_or(0) + self.tokens_ahead;
            let milliseconds = timings["prompt_ms"].as_f64().unwrap_or(0.0) + self.time_ahead.as_secs_f64() * 1e3;
            timings["prompt_n"] = tokens.into();
            timings["prompt_ms"] = milliseconds.into();
            timings["prompt_per_token_ms"] = (milliseconds / tokens as f64).into();
            timings["prompt_per_second"] = (tokens as f64 * 1e3 / milliseconds).into();
        }
    }
}

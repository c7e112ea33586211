//! The calls of llama-server that go beyond OpenAI's API.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::engine::Engine;

/// Limit for a call, which can wait for the engine's current batch, and read or write one slot file.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_SLOTS: u64 = 1024;

/// What the engine says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Props {
    /// Each process of the engine draws another one, unless `LLAMA_MEDIA_MARKER` is set.
    marker: String,
    pub model_path: String,
    pub build: String,
    pub slots: usize,
    /// Tokens of one slot.
    pub context: usize,
}

impl Props {
    /// Whether these properties change when the engine restarts.
    pub fn identify_process(&self) -> bool {
        let random = self.marker.strip_prefix("<__media_").and_then(|rest| rest.strip_suffix("__>"));
        random.is_some_and(|random| random.len() >= 16)
    }
}

#[derive(Clone)]
pub struct Server(pub Engine);

impl Server {
    async fn get(&self, path: &str) -> Result<Value> {
        within(path, CALL_TIMEOUT, async { self.0.json(self.0.get(path).await?).await }).await
    }

    async fn post(&self, path: &str, body: &impl Serialize, limit: Duration) -> Result<Value> {
        within(path, limit, async { self.0.json(self.0.post(path, body).await?).await }).await
    }

    pub async fn props(&self) -> Result<Props> {
        let props = self.get("/props").await?;
        let text = |name: &str| props[name].as_str().unwrap_or_default().to_owned();
        let slots = props["total_slots"].as_u64().filter(|slots| (1..=MAX_SLOTS).contains(slots));
        let (slots, context) = slots
            .zip(props["default_generation_settings"]["n_ctx"].as_u64())
            .context("the engine reports no slots: --slot-dir needs a llama-server with one model")?;
        Ok(Props {
            marker: text("media_marker"),
            model_path: text("model_path"),
            build: text("build_info"),
            slots: slots as usize,
            context: context as usize,
        })
    }

    pub async fn has_adapters(&self) -> Result<bool> {
        Ok(self.get("/lora-adapters").await? != json!([]))
    }

    /// Returns the token ids that the engine will compute for the body of a Chat Completion.
    pub async fn tokenize_chat(&self, body: &Map<String, Value>) -> Result<Vec<u32>> {
        self.tokenize(&self.post("/apply-template", body, CALL_TIMEOUT).await?["prompt"]).await
    }

    pub async fn tokenize(&self, text: &Value) -> Result<Vec<u32>> {
        let body = json!({"content": text, "add_special": true, "parse_special": true});
        Ok(serde_json::from_value(self.post("/tokenize", &body, CALL_TIMEOUT).await?["tokens"].take())?)
    }

    /// Leaves exactly these tokens in a slot, and returns the time that the engine has computed.
    pub async fn compute(&self, slot: usize, tokens: &[u32], reuses: bool) -> Result<Duration> {
        // The one token that is sampled never enters the KV cache.
        let body = json!({"prompt": tokens, "id_slot": slot, "cache_prompt": reuses, "n_cache_reuse": 0,
            "n_predict": 1, "temperature": 0, "response_fields": ["timings"]});
        // Only --engine-timeout limits this, as it limits the request that needs these tokens.
        let reply = self.post("/completion", &body, Duration::MAX).await?;
        let milliseconds = reply["timings"]["prompt_ms"].as_f64().unwrap_or_default();
        Ok(Duration::try_from_secs_f64(milliseconds / 1e3).unwrap_or_default())
    }

    /// Returns the number of tokens that the last request of a slot has generated.
    pub async fn generated(&self, slot: usize) -> Option<usize> {
        let slots = self.get("/slots").await.ok()?;
        slots[slot]["next_token"][0]["n_decoded"].as_u64().map(|count| count as usize)
    }

    pub async fn erase(&self, slot: usize) -> Result<()> {
        self.post(&format!("/slots/{slot}?action=erase"), &json!({}), CALL_TIMEOUT).await.map(drop)
    }

    /// Returns the number of tokens and of bytes that the engine has written.
    pub async fn save(&self, slot: usize, name: &str) -> Result<(u64, u64)> {
        let reply = self.post(&format!("/slots/{slot}?action=save"), &json!({"filename": name}), CALL_TIMEOUT).await?;
        reply["n_saved"].as_u64().zip(reply["n_written"].as_u64()).context("the engine does not say what it has saved")
    }

    pub async fn restore(&self, slot: usize, name: &str, tokens: usize) -> Result<()> {
        let path = format!("/slots/{slot}?action=restore");
        let restored = self.post(&path, &json!({"filename": name}), CALL_TIMEOUT).await?["n_restored"].take();
        ensure!(restored == tokens, "the engine has restored {restored} of {tokens} tokens");
        Ok(())
    }
}

async fn within(path: &str, limit: Duration, call: impl Future<Output = crate::error::Result<Value>>) -> Result<Value> {
    match tokio::time::timeout(limit, call).await {
        Ok(reply) => reply.map_err(|error| anyhow!("{path}: {}", error.message)),
        Err(_) => Err(anyhow!("{path}: the engine has not answered within {limit:?}")),
    }
}

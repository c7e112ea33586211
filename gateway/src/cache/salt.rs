//! llama-server ignores `cache_salt`, so the gateway must keep tenants apart in its slots, even without `--slot-dir`.
//!
//! Without slot files, a tenant reuses only slots that it was the last to use. The gateway turns the cache off for a
//! minute when it notices another client of the engine, but misses a request that directly follows one of its own.

use std::sync::OnceLock;

use crate::engine::Engine;

/// From this version on, vLLM is known to take `cache_salt` in Anthropic's Messages.
const SALTED_MESSAGES: [u32; 2] = [0, 32];

/// Finds out once whether the engine is llama-server.
pub struct SaltCheck {
    engine: Engine,
    is_ignored: OnceLock<bool>,
}

impl SaltCheck {
    pub fn new(engine: Engine) -> Self {
        Self { engine, is_ignored: OnceLock::new() }
    }

    /// Asks each time, because an engine that is replaced by an older one would drop the salt silently.
    pub async fn is_heeded_in_messages(&self) -> bool {
        let get = |path| async move { self.engine.json(self.engine.get(path).await?).await };
        if self.may_be_ignored().await {
            return false;
        }
        let Ok((models, about)) = tokio::try_join!(get("/v1/models"), get("/version")) else { return false };
        let version = about["version"].as_str().unwrap_or_default().split('.').map_while(|n| n.parse::<u32>().ok());
        models["data"][0]["owned_by"] == "vllm" && version.ge(SALTED_MESSAGES)
    }

    /// Whether the engine may ignore `cache_salt`. An unidentified engine counts, since it may finish starting just before the request arrives.
    pub async fn may_be_ignored(&self) -> bool {
        if let Some(is_ignored) = self.is_ignored.get() {
            return *is_ignored;
        }
        let Ok(reply) = self.engine.get("/v1/models").await else { return true };
        if reply.status() == reqwest::StatusCode::NOT_FOUND {
            return *self.is_ignored.get_or_init(|| false);
        }
        let Ok(models) = self.engine.json(reply).await else { return true };
        *self.is_ignored.get_or_init(|| self.engine.is_llama_server() || models["data"][0]["owned_by"] == "llamacpp")
    }
}

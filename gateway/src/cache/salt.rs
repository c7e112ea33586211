//! llama-server ignores `cache_salt`, so the gateway must keep tenants apart in its slots, even without `--slot-dir`.

use std::sync::OnceLock;

use crate::engine::Engine;

/// Finds out once whether the engine is llama-server.
pub struct SaltCheck {
    engine: Engine,
    is_ignored: OnceLock<bool>,
}

impl SaltCheck {
    pub fn new(engine: Engine) -> Self {
        Self { engine, is_ignored: OnceLock::new() }
    }

    /// Also true while the engine does not say what it is, since it may finish its start just before the request arrives.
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

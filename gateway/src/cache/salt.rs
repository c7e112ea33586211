//! llama-server ignores `cache_salt`, so without `--slot-dir` nothing keeps the tenants apart in its cache.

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
        *self.is_ignored.get_or_init(|| {
            let is_llama = models["data"][0]["owned_by"] == "llamacpp";
            if is_llama {
                tracing::warn!(
                    "requests run without a cache, because tenants would share that of llama-server. Set --slot-dir"
                );
            }
            is_llama
        })
    }
}

//! Sends vLLM a first request of the gateway's own. A connector runs its probe with the first request that it sees, which would otherwise
//! be that of a returning user.

use std::time::Duration;

use serde_json::json;

use crate::engine::{Engine, next_chunk};
use crate::error::Result;

/// Time between two attempts to reach an engine that is starting.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Only a request that could fill a block starts the probe. This one is cancelled after its first token.
const MAX_TOKENS: u32 = 512;

pub async fn warm_up(engine: Engine) {
    let models = loop {
        match engine.get("/v1/models").await {
            Ok(reply) => break engine.json(reply).await.unwrap_or_default(),
            Err(_) => tokio::time::sleep(RETRY_AFTER).await,
        }
    };
    let model = &models["data"][0];
    if let Some(name) = model["id"].as_str().filter(|_| model["owned_by"] == "vllm") {
        match first_token(&engine, name).await {
            Ok(()) => tracing::info!("the engine is warmed up"),
            Err(error) => tracing::info!(%error, "the engine has refused the warm-up, so its first answer is slower"),
        }
    }
}

async fn first_token(engine: &Engine, model: &str) -> Result<()> {
    let messages = json!([{"role": "user", "content": "Hello"}]);
    let body = json!({"model": model, "messages": messages, "max_tokens": MAX_TOKENS, "stream": true});
    let mut reply = engine.accepted(engine.post("/v1/chat/completions", &body).await?).await?;
    next_chunk(&mut reply).await.map(drop)
}

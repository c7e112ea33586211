//! Finds out what the engine is, and whether its KV cache is stored.
//!
//! It tells from vLLM's `/metrics`, SGLang's `/server_info` and namespace, and Ollama's `/` and `/api/version`. An
//! Ollama behind a proxy that hides these and removes `system_fingerprint` goes unnoticed.

use std::time::Duration;

use axum::http::{HeaderMap, Method};
use bytes::Bytes;
use kvkeep_client::{Call, Client};
use serde_json::Value;

use crate::engine::Engine;
use crate::error::Result;

/// The first release of Ollama whose requests have `truncate` and `shift`.
const STRICT_OLLAMA: [u64; 3] = [0, 12, 6];
/// A connector registers its namespace only after it has read the weights.
const NAMESPACE_SECONDS: usize = 60;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    Vllm,
    Sglang,
    LlamaServer,
    Ollama,
    /// An old one, or one behind a proxy that hides its own API.
    ForgetfulOllama,
    Unknown,
}

impl EngineKind {
    /// Fails while the engine is down or starting.
    pub async fn of(engine: &Engine) -> Result<Self> {
        let reply = get(engine, "/v1/models").await?;
        let models = if reply.status().is_client_error() { Value::Null } else { engine.json(reply).await? };
        Ok(match models["data"][0]["owned_by"].as_str() {
            Some("vllm") => Self::Vllm,
            Some("sglang") => Self::Sglang,
            owner if owner == Some("llamacpp") || engine.is_llama_server() => Self::LlamaServer,
            _ => Self::of_ollama(engine).await?.unwrap_or(Self::Unknown),
        })
    }

    /// Other servers imitate Ollama's `/api/version`, so its greeting must match too.
    pub async fn of_ollama(engine: &Engine) -> Result<Option<Self>> {
        if text_of(engine, "/").await? != "Ollama is running" {
            return Ok(None);
        }
        let about: Value = serde_json::from_str(&text_of(engine, "/api/version").await?).unwrap_or_default();
        let version = about["version"].as_str().unwrap_or_default();
        let numbers: Vec<u64> = version.split(['.', '-']).map_while(|number| number.parse().ok()).collect();
        // A build from source has no number.
        let is_strict = numbers[..] >= STRICT_OLLAMA[..] || version == "0.0.0";
        Ok(Some(if is_strict { Self::Ollama } else { Self::ForgetfulOllama }))
    }

    pub async fn announce(self, engine: Engine, kvkeep: Client, has_slot_dir: bool) {
        let (name, is_stored, remedy) = match self {
            Self::LlamaServer => ("llama-server", Some(has_slot_dir), "pass its --slot-save-path as --slot-dir"),
            Self::Vllm => {
                let metrics = text_of(&engine, "/metrics").await.unwrap_or_default();
                let is_stored = metrics.contains("vllm:").then(|| metrics.contains("vllm:kvkeep_"));
                ("vLLM", is_stored, "start it with `kvkeep serve`")
            }
            Self::Sglang => {
                ("SGLang", inspect_sglang(&engine, &kvkeep).await, "make KVKeep its --hicache-storage-backend")
            }
            Self::Ollama | Self::ForgetfulOllama => {
                ("Ollama", Some(false), "only messages are. `kvkeep serve MODEL.gguf --conversations` stores both")
            }
            Self::Unknown => ("of an unknown kind", None, ""),
        };
        match is_stored {
            Some(true) => tracing::info!("the engine is {name}, whose KV cache is stored in KVKeep"),
            Some(false) => tracing::warn!("the engine is {name}, whose KV cache is not stored: {remedy}"),
            None => tracing::info!(
                "the engine is {name}, and does not say whether it has the connector that stores its KV cache"
            ),
        }
        if self == Self::ForgetfulOllama {
            tracing::warn!(
                "this Ollama drops the oldest messages of a long conversation without an error: use 0.12.6 or newer, and let \
                 --engine name it without a proxy"
            );
        }
    }
}

/// Returns whether it stores its KV cache in KVKeep, if that can be told.
async fn inspect_sglang(engine: &Engine, kvkeep: &Client) -> Option<bool> {
    let flags: Value = serde_json::from_str(&text_of(engine, "/server_info").await.ok()?).ok()?;
    if flags["allow_auto_truncate"] == true {
        tracing::warn!("SGLang cuts a long conversation without an error: start it without --allow-auto-truncate");
    }
    if !flags["enable_hierarchical_cache"].as_bool()? || flags["hicache_storage_backend"] != "dynamic" {
        return Some(false);
    }
    // SGLang tells only its administrator which dynamic backend it has.
    for _ in 0..NAMESPACE_SECONDS {
        let namespaces = kvkeep.admin().namespaces(&Call::default()).await.unwrap_or_default();
        if namespaces
            .iter()
            .filter_map(|each| each.layout.as_ref())
            .any(|layout| layout.memory_layout.starts_with("sglang-"))
        {
            return Some(true);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    None
}

/// A refusal is an answer too, since the engine's key may be known only to the clients.
async fn get(engine: &Engine, path: &str) -> Result<reqwest::Response> {
    engine.pass(Method::GET, path, HeaderMap::new(), Bytes::new()).await
}

/// Returns the body of a reply with any status.
async fn text_of(engine: &Engine, path: &str) -> Result<String> {
    Ok(String::from_utf8_lossy(&engine.bytes(get(engine, path).await?).await?).into_owned())
}

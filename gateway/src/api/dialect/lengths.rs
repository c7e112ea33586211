//! Asks an engine for the length of its context and of a prompt, in tokens. `None` means that it does not tell.

use serde_json::{Map, Value, json};

use super::kind::EngineKind;
use super::ollama;
use crate::cache::Cache;
use crate::engine::Engine;
use crate::report::Report;

/// The fields of a chat completion that reach the chat template.
const TEMPLATE_FIELDS: [&str; 6] =
    ["model", "messages", "tools", "tool_choice", "chat_template_kwargs", "reasoning_effort"];

pub struct Lengths<'a> {
    pub(super) engine: &'a Engine,
    pub(super) kind: Option<EngineKind>,
    pub(super) report: &'a Report,
}

impl Lengths<'_> {
    /// Ollama and llama.cpp's router know the context only of a loaded model, so this loads it if necessary.
    pub async fn context(&self, model: &str, cache: &Cache) -> Option<u64> {
        if self.engine.is_llama_server() || self.kind == Some(EngineKind::LlamaServer) {
            let model = form_urlencoded::byte_serialize(model.as_bytes()).collect::<String>().replace('+', "%20");
            let mut props = self.get(&format!("/props?model={model}&autoload=false")).await;
            if props.is_none() {
                cache.wait_for_slot_saves().await;
                props = self.get(&format!("/props?model={model}")).await;
            }
            return props?["default_generation_settings"]["n_ctx"].as_u64();
        }
        if self.kind == Some(EngineKind::Ollama) {
            if let Some(context) = self.context_in_ollama(model).await {
                return Some(context);
            }
            self.post(ollama::ROUTE, json!({"model": model, "stream": false, "shift": false})).await?;
            return self.context_in_ollama(model).await;
        }
        let list = self.get("/v1/models").await?;
        let models = list["data"].as_array()?;
        let find = |name: &str| models.iter().find(|entry| entry["id"] == name);
        // SGLang accepts any name, and a LoRA adapter has the context of its parent.
        let entry = find(model).or(models.first().filter(|_| self.kind == Some(EngineKind::Sglang)))?;
        entry["max_model_len"].as_u64().or_else(|| find(entry["parent"].as_str()?)?["max_model_len"].as_u64())
    }

    /// Counts the prompt tokens of a chat completion without images.
    pub async fn prompt(&self, body: &Map<String, Value>) -> Option<u64> {
        let chat = || TEMPLATE_FIELDS.iter().filter_map(|name| Some((*name, body.get(*name)?.clone()))).collect();
        match self.kind? {
            EngineKind::LlamaServer => {
                let rendered = self.post("/apply-template", chat()).await?;
                let text =
                    json!({"model": body.get("model"), "content": rendered["prompt"].as_str()?, "add_special": true});
                Some(self.post("/tokenize", text).await?["tokens"].as_array()?.len() as u64)
            }
            EngineKind::Vllm | EngineKind::Sglang => self.post("/tokenize", chat()).await?["count"].as_u64(),
            _ => None,
        }
    }

    async fn context_in_ollama(&self, model: &str) -> Option<u64> {
        let loaded = self.get("/api/ps").await?;
        let is_wanted =
            |name: &str| name.trim_end_matches(":latest").eq_ignore_ascii_case(model.trim_end_matches(":latest"));
        let entry = loaded["models"].as_array()?.iter().find(|entry| entry["name"].as_str().is_some_and(is_wanted))?;
        entry["context_length"].as_u64()
    }

    async fn get(&self, path: &str) -> Option<Value> {
        self.engine.json(self.engine.get_for(self.report, path).await.ok()?).await.ok()
    }

    async fn post(&self, path: &str, body: Value) -> Option<Value> {
        self.engine.json(self.engine.post_for(self.report, path, body).await.ok()?).await.ok()
    }
}

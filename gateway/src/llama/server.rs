//! The calls of llama-server that go beyond OpenAI's API.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use axum::http::HeaderMap;
use serde_json::{Map, Value, json};

use super::slot_dir::Folder;
use crate::engine::{Engine, next_chunk};

/// Limit for a call, which can wait for the engine's current batch, and read or write one slot file.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Some builds fail a request whose only token is a part of a character.
const A_LETTER: [(&str, u32); 1] = [("a", 1000)];
const MAX_SLOTS: u64 = 1024;

/// What the engine says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Props {
    /// Each process of the engine draws another one, unless `LLAMA_MEDIA_MARKER` is set.
    pub marker: String,
    /// The name by which a router knows the model.
    pub alias: String,
    pub model_path: String,
    pub build: String,
    pub slots: usize,
    /// Tokens of one slot.
    pub context: usize,
}

impl Props {
    pub fn of(props: &Value) -> Result<Self> {
        let text = |name: &str| props[name].as_str().unwrap_or_default().to_owned();
        let slots = props["total_slots"].as_u64().filter(|slots| (1..=MAX_SLOTS).contains(slots));
        let (slots, context) = slots
            .zip(props["default_generation_settings"]["n_ctx"].as_u64())
            .context("the engine reports no slots: --slot-dir needs a llama-server")?;
        Ok(Self {
            alias: text("model_alias"),
            marker: text("media_marker"),
            model_path: text("model_path"),
            build: text("build_info"),
            slots: slots as usize,
            context: context as usize,
        })
    }

    /// Whether these properties change when the engine restarts.
    pub fn identify_process(&self) -> bool {
        let random = self.marker.strip_prefix("<__media_").and_then(|rest| rest.strip_suffix("__>"));
        random.is_some_and(|random| random.len() >= 16)
    }
}

/// What the engine says about a slot.
pub struct SlotStatus {
    /// The number of its last request. `None`: it has had none since the model was loaded.
    pub task: Option<u64>,
    /// Older builds do not report it.
    pub length: Option<usize>,
    pub generated: Option<usize>,
    pub speculates: bool,
    pub is_busy: bool,
}

#[derive(Default)]
pub struct Prefill<'a> {
    /// `None`: as the engine's flags say.
    pub reuses: Option<bool>,
    pub reports_batches: bool,
    pub adapters: Option<&'a Value>,
}

pub struct Prefilled {
    pub cached: usize,
    pub time: Duration,
    /// The first position of each batch, if they were asked for.
    pub batches: Vec<usize>,
    /// The engine's kinds of speculative decoding, separated by commas.
    pub speculation: String,
}

impl Prefilled {
    /// Returns the engine's `--ubatch-size`, if it has split off one such batch for a checkpoint.
    pub fn batch_tokens(&self) -> Option<usize> {
        if let [_, .., start, last] = self.batches[..] { Some(last - start) } else { None }
    }
}

/// As a `Value`, each id would take 18 times the memory.
#[derive(serde::Deserialize)]
struct Tokenized {
    tokens: Vec<u32>,
}

fn count(value: &Value) -> Option<usize> {
    value.as_u64().map(|count| count as usize)
}

/// An engine, or one model of a router.
#[derive(Clone)]
pub struct Server {
    pub engine: Engine,
    pub model: Option<String>,
}

impl Server {
    fn route(&self, path: &str, may_load: bool) -> String {
        let Some(model) = &self.model else { return path.to_owned() };
        let model = form_urlencoded::byte_serialize(model.as_bytes()).collect::<String>().replace('+', "%20");
        let separator = if path.contains('?') { '&' } else { '?' };
        let rest = if may_load { "" } else { "&autoload=false" };
        format!("{path}{separator}model={model}{rest}")
    }

    async fn get(&self, path: &str) -> Result<Value> {
        within(path, CALL_TIMEOUT, async { self.engine.json(self.engine.get(&self.route(path, false)).await?).await })
            .await
    }

    async fn send(&self, path: &str, mut body: Value) -> crate::error::Result<reqwest::Response> {
        if let Some(model) = &self.model {
            body["model"] = model.as_str().into();
        }
        self.engine.post_with(&self.route(path, false), body, HeaderMap::new()).await
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value> {
        within(path, CALL_TIMEOUT, async { self.engine.json(self.send(path, body).await?).await }).await
    }

    /// The only call that neither wakes the engine nor keeps it awake.
    pub async fn describe(&self) -> Result<Value> {
        self.get("/props").await
    }

    pub async fn props(&self) -> Result<Props> {
        Props::of(&self.describe().await?)
    }

    /// Makes a router load the model if a client's request would. No other call does.
    pub async fn load(&self) -> Result<Props> {
        let call = async { self.engine.json(self.engine.get(&self.route("/props", true)).await?).await };
        Props::of(&within("/props", Duration::MAX, call).await?)
    }

    pub async fn adapters(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.get("/lora-adapters").await?)?)
    }

    /// Only an engine that serves embeddings looks at their input.
    pub async fn embeds(&self) -> bool {
        let reply = within("/embedding", CALL_TIMEOUT, self.send("/embedding", json!({}))).await;
        reply.is_ok_and(|reply| reply.status() == reqwest::StatusCode::BAD_REQUEST)
    }

    /// Returns the token ids that the engine will compute for the body of a Chat Completion.
    pub async fn tokenize_chat(&self, body: &Map<String, Value>) -> Result<Vec<u32>> {
        let mut body = body.clone();
        // The engine refuses some parameters in a stream, which the gateway then does without.
        body.shift_remove("stream");
        self.tokenize(&self.post("/apply-template", body.into()).await?["prompt"]).await
    }

    pub async fn tokenize(&self, text: &Value) -> Result<Vec<u32>> {
        let body = json!({"content": text, "add_special": true, "parse_special": true});
        let call = async { self.engine.bytes(self.engine.accepted(self.send("/tokenize", body).await?).await?).await };
        Ok(serde_json::from_slice::<Tokenized>(&within("/tokenize", CALL_TIMEOUT, call).await?)?.tokens)
    }

    /// Leaves exactly these tokens in a slot, and returns the time that the engine has computed.
    pub async fn compute(&self, slot: usize, tokens: &[u32], reuses: bool) -> Result<Duration> {
        Ok(self.prefill(slot, tokens, &Prefill { reuses: Some(reuses), ..Prefill::default() }).await?.time)
    }

    pub async fn prefill(&self, slot: usize, tokens: &[u32], options: &Prefill<'_>) -> Result<Prefilled> {
        const SPECULATION: &str = "generation_settings/speculative.types";
        // The one token that is sampled never enters the KV cache.
        let mut body = json!({"prompt": tokens, "id_slot": slot, "n_cache_reuse": 0, "logit_bias": A_LETTER,
            "n_predict": 1, "temperature": 0, "response_fields": ["timings", SPECULATION],
            "stream": options.reports_batches, "return_progress": options.reports_batches});
        if let Some(reuses) = options.reuses {
            body["cache_prompt"] = reuses.into();
        }
        if let Some(adapters) = options.adapters {
            body["lora"] = adapters.clone();
        }
        // Only --engine-timeout limits this, as it limits the request that needs these tokens.
        let call =
            async { self.engine.bytes(self.engine.accepted(self.send("/completion", body).await?).await?).await };
        let reply = within("/completion", Duration::MAX, call).await?;
        let parse = |line: &[u8]| serde_json::from_slice(line.strip_prefix(b"data:").unwrap_or(line)).ok();
        let events: Vec<Value> = reply.split(|byte| *byte == b'\n').filter_map(parse).collect();
        let last = events.last().unwrap_or(&Value::Null);
        let cached = count(&last["timings"]["cache_n"]).with_context(|| format!("/completion: {}", last["error"]))?;
        let starts = events.iter().filter_map(|event| count(&event["prompt_progress"]["processed"]));
        let milliseconds = last["timings"]["prompt_ms"].as_f64().unwrap_or_default();
        Ok(Prefilled {
            cached,
            time: Duration::try_from_secs_f64(milliseconds / 1e3).unwrap_or_default(),
            batches: starts.filter(|start| *start < tokens.len()).collect(),
            speculation: last[SPECULATION].as_str().unwrap_or_default().to_owned(),
        })
    }

    /// Has the engine exchange a slot with its prompt cache in RAM as for a prompt of `length` tokens that begins with `known`. It
    /// computes nothing, because it checks the token ids afterwards, and the last one is not valid.
    pub async fn recall(&self, slot: Option<usize>, known: &[u32], length: usize) -> Result<()> {
        let mut tokens = known[..known.len().min(length - 1)].to_vec();
        tokens.resize(length, i32::MAX.cast_unsigned());
        let body = json!({"prompt": tokens, "id_slot": slot.map_or(-1, |slot| slot as i64), "n_predict": 1});
        let status = within("/completion", CALL_TIMEOUT, self.send("/completion", body)).await?.status();
        ensure!(status.is_client_error(), "/completion: the engine answers {status} to an invalid token id");
        Ok(())
    }

    /// As [`Self::compute`], but it cancels the request and returns `false` as soon as the engine reports fewer cached tokens.
    pub async fn continue_from(&self, slot: usize, tokens: &[u32], cached: usize) -> Result<bool> {
        const MAX_EVENT_BYTES: usize = 4096;
        let body = json!({"prompt": tokens, "id_slot": slot, "cache_prompt": true, "n_cache_reuse": 0, "n_predict": 1,
            "temperature": 0, "stream": true, "return_progress": true, "response_fields": ["timings"], "logit_bias": A_LETTER});
        let is_miss = |line: &str| {
            let event: Value = serde_json::from_str(line.trim_start_matches("data:")).unwrap_or_default();
            event["prompt_progress"]["cache"].as_u64().is_some_and(|found| found < cached as u64)
        };
        let call = async {
            let mut reply = self.engine.accepted(self.send("/completion", body).await?).await?;
            let mut first = Vec::new();
            while let Some(chunk) = next_chunk(&mut reply).await? {
                first.extend(chunk.iter().take(MAX_EVENT_BYTES - first.len()));
                if String::from_utf8_lossy(&first).lines().any(is_miss) {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        within("/completion", CALL_TIMEOUT, call).await
    }

    /// Empty if the engine does not list its slots.
    pub async fn slots(&self) -> Vec<SlotStatus> {
        let status = |slot: &Value| SlotStatus {
            task: slot["id_task"].as_u64(),
            length: count(&slot["n_prompt_tokens"]),
            generated: count(&slot["next_token"][0]["n_decoded"]),
            is_busy: slot["is_processing"] == true,
            speculates: slot["speculative"] == true,
        };
        self.get("/slots").await.unwrap_or_default().as_array().into_iter().flatten().map(status).collect()
    }

    /// Returns the number of tokens in a slot without the cost of a file, if the engine reports it for a save that fails.
    pub async fn length(&self, slot: usize, folder: &Folder) -> Option<usize> {
        Some(self.save(slot, folder.unwritable_name().ok()?).await.ok()?.0 as usize)
    }

    pub async fn erase(&self, slot: usize) -> Result<()> {
        self.post(&format!("/slots/{slot}?action=erase"), json!({})).await.map(drop)
    }

    /// Returns the number of tokens and of bytes that the engine has written.
    pub async fn save(&self, slot: usize, name: &str) -> Result<(u64, u64)> {
        let reply = self.post(&format!("/slots/{slot}?action=save"), json!({"filename": name})).await?;
        reply["n_saved"].as_u64().zip(reply["n_written"].as_u64()).context("the engine does not say what it has saved")
    }

    pub async fn restore(&self, slot: usize, name: &str, tokens: usize) -> Result<()> {
        // A restore would leave the KV cache of a draft model in place, whose positions then abort the engine.
        self.erase(slot).await?;
        let path = format!("/slots/{slot}?action=restore");
        let restored = self.post(&path, json!({"filename": name})).await?["n_restored"].take();
        ensure!(restored == tokens, "the engine has restored {restored} of {tokens} tokens");
        Ok(())
    }
}

async fn within<T>(path: &str, limit: Duration, call: impl Future<Output = crate::error::Result<T>>) -> Result<T> {
    match tokio::time::timeout(limit, call).await {
        Ok(reply) => reply.map_err(|error| anyhow!("{path}: {error}")),
        Err(_) => Err(anyhow!("{path}: the engine has not answered within {limit:?}")),
    }
}

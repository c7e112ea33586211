//! Counts the KV cache and the parameters of a model from its configuration. Norms and
//! biases are left out, because they are less than a thousandth of the parameters.

use anyhow::ensure;
use kvkeep_input::printable;
use serde::Serialize;

use super::config::ModelConfig;
use super::layers::{self, LayerKind};
use super::mixer::{Mixer, is_multi_query};
use super::quantization::{NVFP4_BITS, Quantization};
use crate::plan::kv_cache::{LayerCache, Reach};
use crate::plan::settings::{Assignment, Setting, Setup};
use crate::plan::units::Unit;

/// Number of unknown fields that a warning names.
const MAX_NAMED_FIELDS: usize = 20;

/// The numbers of a model, and where they come from.
#[derive(Debug, Default, Serialize)]
pub struct Model {
    /// The table, a file or an address.
    pub origin: String,
    /// The architecture that was read there.
    pub recognized: Option<String>,
    /// Sentences about what the origin leaves open.
    pub assumptions: Vec<String>,
    /// Its fields that seem to be about sizes, and were not read.
    pub unknown_fields: Vec<String>,
    /// A sentence about a file that could not be read.
    #[serde(skip)]
    pub warning: Option<String>,
    /// The settings `model.*` that are known and do not depend on the engine.
    #[serde(skip)]
    pub settings: Vec<Assignment>,
    /// The caches of its layers.
    #[serde(skip)]
    pub caches: Vec<LayerCache>,
}

impl Model {
    /// Returns the default settings with this model.
    pub fn setup(&self) -> Setup {
        let mut setup = Setup::default();
        setup.set_all(&self.settings, &self.origin);
        setup.caches = self.caches.as_slice().into();
        setup
    }
}

/// Counts the model of a `config.json`. One that describes only the attention gives only the size of a token.
///
/// # Errors
/// It does not describe the KV cache of a language model.
pub fn of(config: &ModelConfig, quantization: Option<&Quantization>) -> anyhow::Result<Model> {
    let kinds = layers::kinds(config)?;
    let precision = Precision::of(config, quantization);
    let mixers = kinds.iter().enumerate().map(|(index, kind)| Mixer::of(config, index, *kind));
    let mixers = mixers.collect::<anyhow::Result<Vec<_>>>()?;
    let own_caches = kinds.len().saturating_sub(config.number("num_kv_shared_layers")?.unwrap_or(0.0) as usize);
    let lists = |name, index: usize| config.list(name).map(|layers| layers.contains(&index.into()));
    let has_cache = |index: &usize| lists("cross_attention_layers", *index) != Some(true);
    // A layer that uses the keys and values of another one can still have an indexer.
    let own = |index: usize| mixers[index].caches.iter().skip((lists("kv_source_layers", index) == Some(false)).into());
    let mut caches = Vec::from_iter((0..own_caches).filter(has_cache).flat_map(own).copied());
    ensure!(!caches.is_empty(), "no layer of this model has a KV cache");
    // Without any full layer, the connector stores the windows of all blocks.
    let has_full = kinds.contains(&LayerKind::Full);
    for cache in caches.iter_mut().filter(|cache| !has_full && cache.reach != Reach::State) {
        cache.reach = Reach::All;
    }
    let counted = if has_full { LayerKind::Full } else { LayerKind::Window };
    let counted = Vec::from_iter(mixers.iter().zip(&kinds).filter(|(_, kind)| **kind == counted).map(|(own, _)| own));
    let operations = counted.iter().map(|mixer| mixer.operations).sum::<f64>().max(1.0);

    let mut settings = vec![Assignment(Setting::KvBits, precision.kv_bits)];
    let mut facts = Vec::from_iter(config.text("model_type").map(|family| format!("{family:.64}")));
    facts.extend(counted.last().map(|Mixer { shape, .. }| match counted.len() == kinds.len() {
        true => format!("{} layers with {shape}", kinds.len()),
        false => format!("{} of {} layers with full attention and {shape}", counted.len(), kinds.len()),
    }));
    let mut assumptions = precision.assumptions;
    if !config.defaults.is_empty() {
        assumptions.push(format!("Missing fields have the defaults of this family: {}.", config.defaults.join(", ")));
    }
    let states_heads =
        ["kv_lora_rank", "num_key_value_heads", "block_configs"].iter().any(|name| config.get(name).is_some());
    if has_full && !states_heads && !is_multi_query(config) {
        assumptions
            .push("The field num_key_value_heads is missing, so each attention head counts as a KV head.".to_owned());
    }
    match Parameters::of(config, &kinds, &mixers) {
        Ok(Parameters { embeddings, layers, idle }) => {
            let active = embeddings + layers - idle;
            settings.extend([
                Assignment(Setting::ActiveParameters, active),
                Assignment(Setting::WeightBytes, (embeddings * 2.0 + layers * precision.weight_bits / 8.0).round()),
                Assignment(Setting::DoublesAt, (active / operations).round().max(1.0)),
            ]);
            facts.push(format!("{} parameters{}", Unit::Number.show(embeddings + layers), precision.words));
            if let (Some(all), Some(chosen)) = (config.number("num_experts")?, config.number("num_experts_per_tok")?) {
                facts.push(format!("{chosen} of {all} experts for each token"));
            }
            if config.is_nested {
                assumptions
                    .push("Only the language model is counted, without encoders for images or sound.".to_owned());
            }
        }
        Err(error) => assumptions.push(format!("The parameters cannot be counted, because {error}.")),
    }
    let unknown = config.unknown_sizes().take(MAX_NAMED_FIELDS);
    let unknown_fields = unknown.map(|name| printable(&format!("{name:.64}"))).collect();
    let assumptions = assumptions.iter().map(|sentence| printable(sentence)).collect();
    let recognized = Some(printable(&facts.join(", ")));
    Ok(Model { recognized, assumptions, unknown_fields, settings, caches, ..Model::default() })
}

/// The parameters of a model.
struct Parameters {
    embeddings: f64,
    layers: f64,
    /// The layers' parameters in the experts that a token does not use.
    idle: f64,
}

impl Parameters {
    fn of(config: &ModelConfig, kinds: &[LayerKind], mixers: &[Mixer]) -> anyhow::Result<Self> {
        let hidden = config.required("hidden_size")?;
        let has_attention = kinds.iter().any(|kind| *kind != LayerKind::State);
        if has_attention {
            config.required("num_attention_heads")?;
        }
        let tables = if config.flag("tie_word_embeddings") == Some(true) { 1.0 } else { 2.0 };
        let embeddings = tables * hidden * config.required("vocab_size")?;
        let mut sum = Self { embeddings, layers: 0.0, idle: 0.0 };
        // In these models, a layer is either attention or a feed-forward network.
        let is_network = |kind: &LayerKind| matches!(kind, LayerKind::Dense | LayerKind::Experts);
        for (index, (kind, mixer)) in kinds.iter().zip(mixers).enumerate() {
            let config = &config.of_layer(index, false);
            sum.layers += hidden * mixer.projections + mixer.inner_parameters;
            if config.lacks(index, "ffn") {
                continue;
            }
            if is_network(kind) {
                sum.add_network(config, hidden, *kind == LayerKind::Experts)?;
            } else if has_attention && (config.get("block_configs").is_some() || !kinds.iter().any(is_network)) {
                sum.add_network(config, hidden, has_experts(config, index)?)?;
            }
        }
        Ok(sum)
    }

    /// Adds a feed-forward network.
    fn add_network(&mut self, config: &ModelConfig, hidden: f64, has_experts: bool) -> anyhow::Result<()> {
        let is_gated = config.flag("is_gated") != Some(false);
        let per_unit = hidden * if is_gated { 3.0 } else { 2.0 };
        let dense = || match config.number("dense_intermediate_size")?.or(config.number("intermediate_size")?) {
            Some(size) => Ok(size),
            None if is_gated => config.required("intermediate_size"),
            None => Ok(4.0 * hidden),
        };
        if !has_experts {
            self.layers += per_unit * dense()?;
            return Ok(());
        }
        let all = config.required("num_experts")?;
        let chosen = config.required("num_experts_per_tok")?;
        ensure!(chosen <= all, "{chosen} of {all} experts are chosen");
        let size = config.number("moe_intermediate_size")?.map_or_else(|| config.required("intermediate_size"), Ok)?;
        let shared = match config.number("shared_intermediate_size")? {
            Some(size) => size,
            None if config.family() == "gemma4_text" => dense()?,
            None => size * config.number("n_shared_experts")?.unwrap_or(0.0),
        };
        // Latent experts work on a narrower projection of the hidden state.
        let latent = config.number("moe_latent_size")?;
        let expert = size * per_unit * latent.map_or(1.0, |latent| latent / hidden);
        self.layers += all * (expert + hidden) + per_unit * shared + 2.0 * hidden * latent.unwrap_or(0.0);
        self.idle += (all - chosen) * expert;
        Ok(())
    }
}

/// Whether the feed-forward network of a layer is a mixture of experts.
fn has_experts(config: &ModelConfig, index: usize) -> anyhow::Result<bool> {
    if config.number("num_experts")?.is_none_or(|experts| experts < 2.0) {
        return Ok(false);
    }
    if let Some(kind) = config.list("mlp_layer_types").and_then(|kinds| kinds.get(index)) {
        return Ok(*kind != "dense" && *kind != 0);
    }
    let first = config.number("first_k_dense_replace")?.unwrap_or(0.0);
    let period = config.number("decoder_sparse_step")?;
    let is_excluded = config.list("mlp_only_layers").is_some_and(|layers| layers.contains(&index.into()));
    Ok(index as f64 >= first && (index + 1) as f64 % period.unwrap_or(1.0) == 0.0 && !is_excluded)
}

/// The size of a weight and of a value in the KV cache, as vLLM runs the model by default.
struct Precision {
    /// Bits of a weight in the layers, with its share of the scales. Embeddings always have 16.
    weight_bits: f64,
    kv_bits: f64,
    /// The words that follow the number of parameters.
    words: String,
    assumptions: Vec<String>,
}

impl Precision {
    fn of(config: &ModelConfig, quantization: Option<&Quantization>) -> Self {
        let dtype = config.text("dtype");
        let words = dtype.map_or(String::new(), |dtype| format!(" in {dtype:.32}"));
        let mut precision = Self { weight_bits: 16.0, kv_bits: 16.0, words, assumptions: Vec::new() };
        if let Some(quantization) = quantization {
            precision.quantize(quantization);
        } else if !matches!(dtype, Some("bfloat16" | "float16")) {
            precision.assumptions.push("The weights count 2 bytes each, as vLLM loads them by default.".to_owned());
        }
        if config.flag("dsa.fp8_kv_cache") == Some(true) {
            precision.kv_bits = 8.0;
        }
        precision.assumptions.push(match precision.kv_bits {
            16.0 => "The KV cache has 2 bytes per value unless its format is fixed; with --kv-cache-dtype fp8, set model.kv_bits=8.".to_owned(),
            8.0 => "The KV cache has 1 byte per value, because the checkpoint asks for FP8.".to_owned(),
            bits => format!("The KV cache has {bits} bits per value, because the checkpoint asks for NVFP4."),
        });
        precision
    }

    fn quantize(&mut self, Quantization { method, weight_bits, kv_bits, origin }: &Quantization) {
        self.assumptions.extend(origin.as_ref().map(|origin| format!("The quantization is that of {origin}.")));
        match *weight_bits {
            Some(bits) => {
                self.weight_bits = match bits {
                    8.0.. => bits,
                    _ if method.contains("nvfp4") => NVFP4_BITS,
                    // Small weights have a scale for each group of about 32 to 128.
                    _ => bits + 0.25,
                };
                self.words = format!(" with {bits} bits");
                self.words.extend((!method.is_empty()).then(|| format!(" ({method:.32})")));
                self.assumptions.push("All weights but the embeddings count as quantized.".to_owned());
            }
            None => self.assumptions.push(format!(
                "The quantization `{:.32}` has an unknown number of bits, so the weights count 2 bytes each: set model.weight_bytes.",
                if method.is_empty() { "unnamed" } else { method }
            )),
        }
        self.kv_bits = kv_bits.unwrap_or(self.kv_bits);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn of(text: &str) -> anyhow::Result<Model> {
        let config = ModelConfig::parse(text)?;
        super::of(&config, Quantization::find(&config, |_| Ok(None))?.as_ref())
    }

    /// Returns the fields that all families have: layers, hidden size, heads, KV heads, intermediate size and vocabulary.
    fn config(
        family: &str,
        [layers, hidden, heads, kv_heads, intermediate, vocabulary]: [u32; 6],
        more: Value,
    ) -> Value {
        let mut config = json!({
            "model_type": family, "num_hidden_layers": layers, "hidden_size": hidden, "num_attention_heads": heads,
            "num_key_value_heads": kv_heads, "intermediate_size": intermediate, "vocab_size": vocabulary, "tie_word_embeddings": false,
        });
        config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        config
    }

    fn llama(more: Value) -> Value {
        config("llama", [80, 8192, 64, 8, 28_672, 128_256], more)
    }

    fn deepseek(mut more: Value) -> Value {
        let latent = json!({
            "kv_lora_rank": 512, "q_lora_rank": 1536, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128,
            "n_routed_experts": 256, "n_shared_experts": 1, "num_experts_per_tok": 8, "moe_intermediate_size": 2048,
            "first_k_dense_replace": 3, "moe_layer_freq": 1, "quantization_config": { "quant_method": "fp8" },
        });
        more.as_object_mut().unwrap().extend(latent.as_object().unwrap().clone());
        config("deepseek_v3", [61, 7168, 128, 128, 18_432, 129_280], more)
    }

    fn values(config: &Value) -> Vec<f64> {
        numbers(&of(&config.to_string()).unwrap())
    }

    /// Returns the bytes of a token, the active parameters, the weights and `doubles_at` if they are known, and the bytes of a checkpoint.
    fn numbers(model: &Model) -> Vec<f64> {
        let setup = model.setup().with(Setting::TensorParallel, 1.0);
        let known = [Setting::ActiveParameters, Setting::WeightBytes, Setting::DoublesAt]
            .into_iter()
            .filter(|own| setup.has(*own));
        let layout = setup.layout();
        [layout.token_bytes()]
            .into_iter()
            .chain(known.map(|own| setup[own]))
            .chain([layout.checkpoint_bytes()])
            .collect()
    }

    #[test]
    fn configurations_give_the_numbers_of_the_built_in_table() {
        let experts =
            json!({ "head_dim": 128, "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768 });
        let linear = json!({
            "head_dim": 256, "full_attention_interval": 4, "linear_num_key_heads": 16, "linear_key_head_dim": 128,
            "linear_num_value_heads": 48, "linear_value_head_dim": 128, "mamba_ssm_dtype": "float32",
        });
        for (name, config) in [
            ("llama-3.3-70b", llama(json!({}))),
            (
                "qwen3-0.6b",
                config(
                    "qwen3",
                    [28, 1024, 16, 8, 3072, 151_936],
                    json!({ "head_dim": 128, "tie_word_embeddings": true }),
                ),
            ),
            ("qwen3-30b-a3b", config("qwen3_moe", [48, 2048, 32, 4, 6144, 151_936], experts)),
            (
                "qwen3.5-27b",
                json!({ "hidden_size": 7, "text_config": config("qwen3_5_text", [64, 5120, 24, 4, 17_408, 248_320], linear) }),
            ),
            ("deepseek-v3", deepseek(json!({}))),
            ("deepseek-v3.2", deepseek(json!({ "index_head_dim": 128, "index_n_heads": 64 }))),
        ] {
            let counted = values(&config);
            let table = numbers(&super::super::table()[name]);
            assert_eq!((counted[0], counted.len()), (table[0], table.len()), "{name}");
            for (value, expected) in counted.iter().zip(table) {
                assert!((value - expected).abs() <= 0.04 * expected, "{name}: {value} is not {expected}");
            }
        }
    }

    /// The parameters are those that the publishers state: active ones, and bytes of the weights.
    #[test]
    fn other_families_have_their_published_sizes() {
        let gpt_oss = json!({
            "head_dim": 64, "num_local_experts": 128, "num_experts_per_tok": 4, "quantization_config": { "quant_method": "mxfp4" },
            "layer_types": (["sliding_attention", "full_attention"].repeat(18)),
        });
        let gemma = json!({ "text_config": {
            "model_type": "gemma3_text", "num_hidden_layers": 34, "hidden_size": 2560, "intermediate_size": 10_240, "sliding_window": 1024,
        }});
        let jamba = json!({
            "attn_layer_period": 8, "attn_layer_offset": 4, "expert_layer_period": 2, "num_experts": 16, "num_experts_per_tok": 2,
            "mamba_expand": 2,
        });
        let nemotron =
            json!({ "hybrid_override_pattern": "M-".repeat(24) + "****", "expand": 2, "attention_head_dim": 128 });
        let scout = json!({ "num_local_experts": 16, "num_experts_per_tok": 1, "attention_chunk_size": 8192, "intermediate_size_mlp": 16_384 });
        let mixtral = json!({ "num_local_experts": 8, "num_experts_per_tok": 2 });
        let gpt2 = json!({ "model_type": "gpt2", "n_layer": 12, "n_embd": 768, "n_head": 12, "vocab_size": 50_257, "n_inner": null });
        let falcon = json!({ "multi_query": true, "intermediate_size": null, "tie_word_embeddings": true });
        let kimi = json!({
            "kv_lora_rank": 512, "q_lora_rank": 1536, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128, "num_experts": 896,
            "num_experts_per_token": 16, "num_shared_experts": 2, "moe_intermediate_size": 3072, "routed_expert_hidden_size": 3584,
            "first_k_dense_replace": 1,
        });
        let weights = values(&config("kimi_linear", [93, 7168, 96, 96, 33_792, 163_840], kimi))[2];
        assert!((weights / (2.0 * 2.8e12) - 1.0).abs() < 0.04, "Kimi K3 has {weights}");
        for (config, token_bytes, active, weights) in [
            // OpenAI states 5.1 billion, without the 0.6 billion of the input embeddings.
            (config("gpt_oss", [36, 2880, 64, 8, 2880, 201_088], gpt_oss), 18 * 8 * 64 * 4, 5.7e9, 65e9),
            (gemma, 5 * 4 * 256 * 4, 3.9e9, 7.8e9),
            (config("jamba", [32, 4096, 32, 8, 14_336, 65_536], jamba), 4 * 8 * 128 * 4, 12e9, 104e9),
            (config("nemotron_h", [52, 4096, 32, 8, 21_504, 131_072], nemotron), 4 * 8 * 128 * 4, 8e9, 16e9),
            (config("llama4_text", [48, 5120, 40, 8, 8192, 202_048], scout), 12 * 8 * 128 * 4, 17e9, 218e9),
            (config("mixtral", [32, 4096, 32, 8, 14_336, 32_000], mixtral), 32 * 8 * 128 * 4, 12.9e9, 93.4e9),
            (
                config("mistral", [32, 4096, 32, 8, 14_336, 32_000], json!({ "sliding_window": 4096 })),
                32 * 8 * 128 * 4,
                7.24e9,
                14.5e9,
            ),
            (config("falcon", [32, 4544, 71, 71, 0, 65_024], falcon), 32 * 64 * 4, 7e9, 14e9),
            (gpt2, 12 * 768 * 4, 124e6, 248e6),
        ] {
            let counted = values(&config);
            assert_eq!(counted[0], f64::from(token_bytes), "{config}");
            assert!(
                [counted[1] / active, counted[2] / weights].iter().all(|ratio| (ratio - 1.0).abs() < 0.04),
                "{config}: {counted:?}"
            );
        }
    }

    #[test]
    fn quantization_shrinks_the_weights_and_only_on_request_the_cache() {
        let compressed =
            json!({ "config_groups": { "a": { "weights": { "num_bits": 8 } } }, "kv_cache_scheme": { "num_bits": 8 } });
        for (quantization, token_kib, weights_gb) in [
            (json!(null), 320.0, 141.0),
            (json!({ "quant_method": "fp8" }), 320.0, 73.0),
            (json!({ "quant_method": "awq", "bits": 4 }), 320.0, 41.0),
            (json!({ "quant_method": "bitsandbytes", "load_in_4bit": true }), 320.0, 41.0),
            (json!({ "quantization": { "quant_algo": "NVFP4", "kv_cache_quant_algo": "FP8" } }), 160.0, 43.0),
            (compressed, 160.0, 73.0),
        ] {
            let counted = values(&llama(json!({ "quantization_config": quantization, "torch_dtype": "float32" })));
            assert_eq!((counted[0] / 1024.0, (counted[2] / 1e9).round()), (token_kib, weights_gb), "{quantization}");
        }
    }

    #[test]
    fn the_family_decides_whether_embeddings_are_tied_by_default() {
        for (family, is_tied) in [("llama", false), ("qwen3", false), ("gemma", true)] {
            let with = |tied| values(&llama(json!({ "model_type": family, "tie_word_embeddings": tied })));
            assert_eq!(with(None), with(Some(is_tied)), "{family}");
            assert_ne!(with(None), with(Some(!is_tied)), "{family}");
        }
    }

    #[test]
    fn the_gate_of_the_attention_counts_among_the_parameters() {
        let active = |config: Value| values(&config)[1];
        let of_beam = active(llama(json!({ "model_type": "beam" }))) - active(llama(json!({})));
        assert_eq!(of_beam, 80.0 * 8192.0 * 64.0 * 128.0);
        for (more, for_each_head) in [
            (json!({ "model_type": "hy_v4" }), 128.0),
            (json!({ "model_type": "hy_v4_flash" }), 128.0),
            (json!({ "model_type": "hy_v4", "gating_type": "headwise" }), 1.0),
            (json!({ "model_type": "hy_v4", "gated_mla": false }), 0.0),
            (json!({ "mla_use_output_gate": true }), 128.0),
        ] {
            let of_gates = active(deepseek(more.clone())) - active(deepseek(json!({})));
            assert_eq!(of_gates, 61.0 * 7168.0 * 128.0 * for_each_head, "{more}");
        }
    }

    #[test]
    fn layers_can_differ_or_share_their_cache() {
        let layer = 8.0 * 128.0 * 4.0;
        for (more, layers) in [
            (json!({ "num_kv_shared_layers": 30 }), 50.0),
            (json!({ "per_layer_config": { "07": { "head_dim": 256 } } }), 81.0),
            (json!({ "sliding_window_pattern": "LLLG", "sliding_window": 512, "global_head_dim": 256 }), 40.0),
            (json!({ "sliding_window": 4096, "use_sliding_window": false, "max_window_layers": 70 }), 80.0),
            (json!({ "sliding_window": 4096, "use_sliding_window": true, "max_window_layers": 70 }), 70.0),
            (json!({ "linear_attn_config": { "full_attn_layers": [4, 80] } }), 2.0),
            (json!({ "attn_layer_indices": [0, 9, 80] }), 2.0),
        ] {
            assert_eq!(values(&llama(more.clone()))[0], layers * layer, "{more}");
        }
    }

    #[test]
    fn mistrals_params_give_the_numbers_of_the_same_model_in_a_config() {
        let params = |mut more: Value, [layers, hidden, heads, kv_heads, intermediate, vocabulary]: [u32; 6]| {
            let sizes = json!({
                "n_layers": layers, "dim": hidden, "n_heads": heads, "n_kv_heads": kv_heads, "hidden_dim": intermediate,
                "vocab_size": vocabulary,
            });
            more.as_object_mut().unwrap().extend(sizes.as_object().unwrap().clone());
            assert_eq!(of(&more.to_string()).unwrap().unknown_fields, [""; 0]);
            values(&more)
        };
        assert_eq!(
            params(json!({ "sliding_window": [512, 512, 512, null] }), [80, 8192, 64, 8, 28_672, 128_256]),
            values(&llama(json!({ "sliding_window_pattern": "LLLG", "sliding_window": 512 })))
        );
        let large = json!({
            "kv_lora_rank": 512, "q_lora_rank": 1536, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128,
            "moe": {
                "num_experts": 256, "num_shared_experts": 1, "num_experts_per_tok": 8, "expert_hidden_dim": 2048,
                "first_k_dense_replace": 3, "route_every_n": 1,
            },
            "dsa": { "head_dim": 128, "n_heads": 64, "sharing": "full,shared" }, "quantization": { "qformat_weight": "fp8_e4m3" },
            "kv_sharing": { "source_layers_str": (0..61).map(|layer| layer.min(50).to_string()).collect::<Vec<_>>().join(",") },
        });
        let same = json!({
            "index_head_dim": 128, "index_n_heads": 64, "index_topk_pattern": "FS".repeat(31), "kv_source_layers": Vec::from_iter(0..=50),
        });
        assert_eq!(params(large, [61, 7168, 128, 128, 18_432, 129_280]), values(&deepseek(same)));
    }

    #[test]
    fn llama_nemotron_is_llama_with_some_layers_thinned_out() {
        let block = |in_group: Option<u32>, factor: Option<f64>| {
            json!({
                "attention": { "n_heads_in_group": in_group, "no_op": in_group.is_none() },
                "ffn": { "ffn_mult": factor, "no_op": factor.is_none() },
            })
        };
        let with = |first: Value| {
            let blocks = [vec![first], vec![block(Some(8), Some(5.25)); 79]].concat();
            values(&llama(json!({ "block_configs": blocks, "num_key_value_heads": null, "intermediate_size": null })))
        };
        let whole = values(&llama(json!({})));
        assert_eq!(with(block(Some(8), Some(5.25))), whole);
        let head = 4.0 * 128.0;
        let projection = 2.0 * 128.0 * 8192.0;
        let network = 3.0 * 8192.0 * 28_672.0;
        for (first, bytes, parameters) in [
            (block(Some(16), Some(2.625)), 4.0 * head, 4.0 * projection + network / 2.0),
            (block(None, Some(5.25)), 8.0 * head, 72.0 * projection),
            (block(None, None), 8.0 * head, 72.0 * projection + network),
        ] {
            assert_eq!(with(first.clone())[..2], [whole[0] - bytes, whole[1] - parameters], "{first}");
        }
    }

    #[test]
    fn what_is_missing_or_unknown_is_named() {
        let partial =
            of(r#"{"num_hidden_layers": 64, "num_key_value_heads": 8, "head_dim": "128", "limit": [0, Infinity]}"#)
                .unwrap();
        assert_eq!(numbers(&partial), [262_144.0, 0.0]);
        let new = json!({ "expert_rank": 9, "new_config": { "head_dim": 4 }, "idle_size": 0, "swa_head_dim": 64, "rope_theta": 5 });
        let mut unknown = of(&llama(new).to_string()).unwrap().unknown_fields;
        unknown.sort();
        assert_eq!(unknown, ["expert_rank", "new_config.head_dim"]);
        assert!(partial.assumptions.concat().contains("the field hidden_size is missing"));
        for (text, expected) in [
            ("{\n\"a\": 1,\n}".to_owned(), "line 3 is not valid JSON"),
            ("{}".to_owned(), "num_hidden_layers is missing"),
            (llama(json!({ "num_key_value_heads": "many" })).to_string(), "num_key_value_heads must be a whole number"),
            (llama(json!({ "num_hidden_layers": 1e8 })).to_string(), "the limit is 1024"),
            (llama(json!({ "layer_types": vec!["new_attention"; 80] })).to_string(), "`new_attention`"),
            (llama(json!({ "block_configs": [{}] })).to_string(), "block_configs must describe"),
            (llama(json!({ "layer_types": vec!["mlp"; 80] })).to_string(), "no layer of this model has a KV cache"),
        ] {
            let error = of(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}

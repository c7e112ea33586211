//! The part of a layer that looks at earlier tokens: attention or a recurrence. Its caches are those that vLLM declares on an H100.

use super::config::ModelConfig;
use super::layers::LayerKind;
use crate::plan::kv_cache::{LayerCache, Reach};

/// Bytes of the scale beside each key of an indexer in FP8.
const SCALE_BYTES: f64 = 4.0;

/// The sizes of one layer's attention or recurrence.
#[derive(Default)]
pub struct Mixer {
    /// What it keeps of the earlier tokens.
    pub caches: Vec<LayerCache>,
    /// Multiplications for each token of context.
    pub operations: f64,
    /// Parameters for each unit of the hidden size.
    pub projections: f64,
    /// Parameters that do not depend on the hidden size.
    pub inner_parameters: f64,
    /// Its attention in a few words.
    pub shape: String,
}

/// Whether all heads share one key and value.
pub fn is_multi_query(config: &ModelConfig) -> bool {
    config.flag("multi_query") == Some(true) && config.flag("new_decoder_architecture") != Some(true)
}

/// Whether it is Kimi K3.1, which has states without padding, and always FP8 with a scale for 128 values.
fn is_packed(config: &ModelConfig) -> bool {
    config.is_nested && config.family() == "kimi_linear" && config.get("index_head_dim").is_some()
}

impl Mixer {
    /// Reads the layer with this index.
    ///
    /// # Errors
    /// A field is missing or wrong.
    pub fn of(config: &ModelConfig, index: usize, kind: LayerKind) -> anyhow::Result<Self> {
        let config = &config.of_layer(index, kind == LayerKind::Window);
        let mut mixer = Self::default();
        let window = if kind == LayerKind::Window { config.number("sliding_window")? } else { None };
        let reach = window.map_or(Reach::All, |tokens| Reach::Window(tokens as u32));
        match kind {
            LayerKind::Dense | LayerKind::Experts => {}
            LayerKind::State => mixer.add_recurrence(config)?,
            _ if config.get("o_lora_rank").is_some() => mixer.add_compressed(config, index)?,
            _ => {
                match config.number("kv_lora_rank")? {
                    Some(rank) => mixer.add_latent(config, rank, reach)?,
                    None => mixer.add_heads(config, kind, reach)?,
                }
                if kind == LayerKind::Full {
                    mixer.add_indexer(config, index)?;
                }
                let is_hybrid = config.family() == "falcon_h1" || config.item("layer_types", index) == "hybrid";
                if is_hybrid && config.get("mamba_d_state").is_some() {
                    mixer.add_recurrence(config)?;
                }
            }
        }
        Ok(mixer)
    }

    fn add_bytes(&mut self, reach: Reach, bytes: f64) {
        self.caches.push(LayerCache { reach, bytes, ..LayerCache::default() });
    }

    fn add_heads(&mut self, config: &ModelConfig, kind: LayerKind, reach: Reach) -> anyhow::Result<()> {
        // Gemma 4 has other sizes in its full layers.
        let global = |name| if kind == LayerKind::Full { config.number(name) } else { Ok(None) };
        let global_heads =
            global("num_global_key_value_heads")?.filter(|_| config.flag("attention_k_eq_v") != Some(false));
        let kv_heads = match global_heads.or(config.number("num_key_value_heads")?) {
            _ if is_multi_query(config) => 1.0,
            Some(heads) => heads,
            None => config.required("num_attention_heads")?,
        };
        let key = global("global_head_dim")?.map_or_else(|| head_size(config), Ok)?;
        let heads = config.number("num_attention_heads")?.unwrap_or(kv_heads);
        let value = config.number("v_head_dim")?.unwrap_or(key);
        self.caches.push(LayerCache { reach, values: kv_heads * (key + value), heads: kv_heads, ..Default::default() });
        self.operations = heads * (key + value);
        self.projections = (heads + kv_heads) * (key + value) + gate_size(config, heads, value);
        self.shape = format!("{kv_heads} KV heads of size {key}");
        // Inkling also keeps the inputs of four short convolutions, in heads whose size is a power of 2.
        if let Some(tokens) = config.number("sconv_kernel_size")? {
            let size = (2.0 * (key + config.required("hidden_size")? / kv_heads)).log2().ceil().exp2();
            let reach = Reach::Window(tokens as u32);
            let bytes = 2.0 * kv_heads * size;
            let heads = if config.family().starts_with("inkling2") { 1.0 } else { kv_heads };
            self.caches.push(LayerCache { reach, bytes, heads, ..Default::default() });
        }
        Ok(())
    }

    /// Multi-head latent attention.
    fn add_latent(&mut self, config: &ModelConfig, rank: f64, reach: Reach) -> anyhow::Result<()> {
        let heads = config.required("num_attention_heads")?;
        let value = config.required("v_head_dim")?;
        let plain = config.required("qk_nope_head_dim")?;
        let rotary = config.number("qk_rope_head_dim")?.unwrap_or(0.0);
        let queries = heads * (plain + rotary);
        let query_rank = config.number("q_lora_rank")?;
        // The kernels of sparse attention never quantize the rotary values.
        let (values, bytes) = match config.get("index_head_dim") {
            None => (rank + rotary, 0.0),
            Some(_) if is_packed(config) => (0.0, rank + rank / 128.0 * SCALE_BYTES + 2.0 * rotary),
            // dots3 pads them to the size of those in its windows.
            Some(_) if config.family() == "dots3_note" => (config.required("swa_kv_lora_rank")?, 2.0 * rotary),
            Some(_) => (rank, 2.0 * rotary),
        };
        // Beside windows, a block has 64 keys of the indexer. Beside states, it has a multiple of 128 tokens.
        let pooled = config.number("index_kpool")?.unwrap_or(1.0);
        let block = if config.get("sliding_window").is_some() { 64.0 * pooled } else { 128.0 };
        self.caches.push(LayerCache { reach, values, bytes, block, ..Default::default() });
        self.operations = queries + heads * value;
        self.projections =
            query_rank.unwrap_or(queries) + rank + rotary + heads * value + gate_size(config, heads, value);
        self.inner_parameters = query_rank.unwrap_or(0.0) * queries + rank * heads * (plain + value);
        self.shape = format!("{} latent values (MLA)", rank + rotary);
        Ok(())
    }

    /// With sparse attention, only the work of the indexer grows with the context. Some layers use that of an earlier one.
    fn add_indexer(&mut self, config: &ModelConfig, index: usize) -> anyhow::Result<()> {
        let Some(size) = config.number("index_head_dim")? else { return Ok(()) };
        let is_sparse = |kind: &str| kind.contains("sparse") || kind.contains("indexed");
        let names_sparse_layers = config.get("layer_types").is_some_and(|kinds| is_sparse(&kinds.to_string()));
        let own = config.item("indexer_types", index);
        if own == "0" || names_sparse_layers && !is_sparse(&config.item("layer_types", index)) {
            return Ok(());
        }
        let turn = ((index + 1) as f64 - config.number("index_skip_topk_offset")?.unwrap_or(2.0)).max(0.0);
        let is_skipped = own.is_empty() && turn % config.number("index_topk_freq")?.unwrap_or(1.0) != 0.0;
        self.shape += " and an indexer";
        self.operations = 0.0;
        if !is_skipped && own != "shared" && own != "S" {
            let pooled = config.number("index_kpool")?.unwrap_or(1.0);
            let (bytes, heads) = config.get("kv_lora_rank").map_or((2.0 * size, 1.0), |_| (size + SCALE_BYTES, 0.0));
            let min_block = if config.family().starts_with("minimax_m3") { 128.0 } else { 0.0 };
            self.caches.push(LayerCache { bytes: bytes / pooled, heads, min_block, ..Default::default() });
            self.operations = config.number("index_n_heads")?.unwrap_or(1.0) * size / pooled;
        }
        Ok(())
    }

    /// DeepSeek V4 has a short window, and one record in FP8 for every `ratio` tokens.
    fn add_compressed(&mut self, config: &ModelConfig, index: usize) -> anyhow::Result<()> {
        let size = config.required("head_dim")?;
        let index_size = config.required("index_head_dim")?;
        let queries = config.required("num_attention_heads")? * size;
        let by_type = || config.get("compress_rates")?[config.item("layer_types", index)].as_u64()?.try_into().ok();
        let ratio: u32 = config.item("compress_ratios", index).parse().ok().or_else(by_type).unwrap_or(0);
        let record = size + config.required("qk_rope_head_dim")? + 2.0 * SCALE_BYTES;
        // V4.1 computes its windows again after a hit.
        let replays = config.get("kv_source_layers").is_some();
        if !replays {
            self.add_bytes(Reach::Window(config.required("sliding_window")? as u32), record);
            // The compressors keep values and scores in FP32. Those of four tokens overlap.
            match ratio {
                0 | 1 => {}
                4 => self.add_bytes(Reach::Window(8), 16.0 * (size + index_size)),
                _ => self.add_bytes(Reach::Window(ratio), 8.0 * size),
            }
        }
        if ratio > u32::from(!replays) {
            let (bytes, operations) = match ratio {
                ..=4 => (record + index_size + SCALE_BYTES, config.required("index_n_heads")? * index_size),
                _ => (record, 2.0 * queries),
            };
            self.caches.push(LayerCache { bytes: bytes / f64::from(ratio), block: 256.0, ..LayerCache::default() });
            self.operations = operations / f64::from(ratio);
        }
        let query_rank = config.required("q_lora_rank")?;
        let output_rank = config.required("o_lora_rank")?;
        self.projections = query_rank + size + config.required("o_groups")? * output_rank;
        self.inner_parameters = queries * (query_rank + output_rank);
        self.shape = format!("{size} values for several tokens");
        Ok(())
    }

    /// A state has the last inputs of a convolution and, except in LFM2, a matrix for each head.
    fn add_recurrence(&mut self, config: &ModelConfig) -> anyhow::Result<()> {
        let product = |a, b| anyhow::Ok(config.number(a)?.zip(config.number(b)?).map(|(a, b)| a * b));
        let hidden = config.required("hidden_size")?;
        let inputs = config.number("conv_kernel")?.unwrap_or(4.0) - 1.0;
        let value_bytes = if config.text("mamba_ssm_dtype") == Some("float32") { 4.0 } else { 2.0 };
        let values = product("linear_num_value_heads", "linear_value_head_dim")?;
        let (bytes, projections) = if let Some(kernel) = config.number("conv_L_cache")? {
            (2.0 * (kernel - 1.0) * hidden, 4.0 * hidden)
        } else if let Some(size) = config.number("mamba_d_state")? {
            let inner = config.number("mamba_d_ssm")?.or(product("mamba_num_heads", "mamba_head_dim")?);
            let inner = inner.unwrap_or(config.number("mamba_expand")?.unwrap_or(2.0) * hidden);
            let convolved = inner + 2.0 * config.number("mamba_n_groups")?.unwrap_or(0.0) * size;
            (2.0 * inputs * convolved + value_bytes * inner * size, 2.0 * inner + convolved)
        } else if let Some((keys, values)) = product("linear_num_key_heads", "linear_key_head_dim")?.zip(values) {
            // Gated delta.
            let matrices = value_bytes * values * config.required("linear_key_head_dim")?;
            (2.0 * inputs * (2.0 * keys + values) + matrices, 2.0 * keys + 3.0 * values)
        } else {
            // Kimi's delta attention has a convolution and matrices in FP32, and lightning attention has neither.
            let size = config.number("linear_value_head_dim")?.map_or_else(|| head_size(config), Ok)?;
            let is_delta = values.is_some() || config.get("conv_kernel").is_some();
            let values = values.unwrap_or(config.required("num_attention_heads")? * size);
            (values * if is_delta { 6.0 * inputs + 4.0 * size } else { 2.0 * size }, 4.0 * values)
        };
        self.caches.push(LayerCache { reach: Reach::State, bytes, is_packed: is_packed(config), ..Default::default() });
        self.projections += projections;
        Ok(())
    }
}

/// Returns the number of factors by which a gate multiplies the attention's output: one for each value or head, or none.
fn gate_size(config: &ModelConfig, heads: f64, value: f64) -> f64 {
    let has_gate = config.flag("attn_output_gate").unwrap_or(config.get("linear_num_key_heads").is_some());
    match config.text("gating_type") {
        _ if !has_gate => 0.0,
        Some("headwise") => heads,
        _ => heads * value,
    }
}

fn head_size(config: &ModelConfig) -> anyhow::Result<f64> {
    let divided = || Ok((config.required("hidden_size")? / config.required("num_attention_heads")?).ceil());
    config.number("head_dim")?.map_or_else(divided, Ok)
}

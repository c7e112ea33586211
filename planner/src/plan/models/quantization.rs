//! The bits of a checkpoint's weights and KV cache, which each tool declares in its own way, and some in a file of their own.

use anyhow::Context as _;
use serde_json::Value;

use super::config::{self, ModelConfig};
use super::hub::{CONFIG_FILES, ModelFile};

/// The files of ModelOpt, GPTQ, AWQ and AutoRound.
const FILES: [&str; 4] =
    ["hf_quant_config.json", "quantize_config.json", "quant_config.json", "quantization_config.json"];
/// NVFP4 has a scale of 8 bits for every 16 values.
pub const NVFP4_BITS: f64 = 4.5;

/// What a checkpoint declares.
pub struct Quantization {
    /// The name of the method.
    pub method: String,
    /// Bits of a weight, if the method is known. Of several precisions, it is the lowest one.
    pub weight_bits: Option<f64>,
    /// Bits of a value in the KV cache, if that is quantized.
    pub kv_bits: Option<f64>,
    /// Where it was read, unless that is the model's configuration.
    pub origin: Option<String>,
}

impl Quantization {
    /// Reads the declaration in a configuration. As in vLLM, the files `beside` it count only if that leaves the precision open.
    ///
    /// # Errors
    /// One of these files cannot be read, or is not a JSON object.
    pub fn find(
        config: &ModelConfig,
        mut beside: impl FnMut(&str) -> anyhow::Result<Option<ModelFile>>,
    ) -> anyhow::Result<Option<Self>> {
        let own = Self::in_config(config);
        if own.as_ref().is_some_and(|own| own.weight_bits.is_some()) {
            return Ok(own);
        }
        for name in FILES.into_iter().chain(CONFIG_FILES) {
            let Some(ModelFile { origin, text }) = beside(name)? else { continue };
            let declared = match FILES.contains(&name) {
                true => config::object(&text).map(|fields| Some(Self::of(&fields.into()))),
                false => ModelConfig::parse(&text).map(|other| Self::in_config(&other)),
            };
            if let Some(declared) = declared.with_context(|| origin.clone())? {
                let kv_bits = own.and_then(|own| own.kv_bits).or(declared.kv_bits);
                return Ok(Some(Self { kv_bits, origin: Some(origin), ..declared }));
            }
        }
        Ok(own)
    }

    fn in_config(config: &ModelConfig) -> Option<Self> {
        config.get("quantization_config").map(Self::of)
    }

    fn of(outer: &Value) -> Self {
        let fields = outer.get("quantization").unwrap_or(outer);
        let names = ["quant_method", "quant_algo", "qformat_weight"].iter().filter_map(|name| fields[name].as_str());
        let method = Vec::from_iter(names).join(" ").to_lowercase();
        let entries = |name: &str| fields[name].as_object().into_iter().flat_map(|entries| entries.values());
        let of_groups = entries("config_groups").map(|group| &group["weights"]["num_bits"]);
        let stated = ["bits", "w_bit", "weight_bits"].iter().map(|name| &fields[name]).chain(of_groups);
        let stated = stated.filter_map(number).filter(|bits| (1.0..=16.0).contains(bits)).reduce(f64::min);
        let of_tensors = outer["model"]["parameter_groups"].as_array().into_iter().flatten();
        let of_layers = entries("quantized_layers").map(|layer| &layer["quant_algo"]);
        let named = of_layers.chain(of_tensors.map(|group| &group["compute_dtype"])).filter_map(Value::as_str);
        let flags = ["load_in_4bit", "load_in_8bit"].into_iter().filter(|flag| fields[flag] == true);
        let named = named.chain(flags).chain([method.as_str()]).filter_map(bits_in_name).reduce(f64::min);
        let mut caches =
            ["kv_cache_scheme", "kv_cache_quant_algo"].iter().flat_map(|name| [&fields[name], &outer[name]]);
        Self { weight_bits: stated.or(named), kv_bits: caches.find_map(cache_bits), method, origin: None }
    }
}

fn number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.trim().parse().ok())
}

fn bits_in_name(name: &str) -> Option<f64> {
    let name = name.to_lowercase();
    let known = [(["fp4", "int4", "w4", "4bit"], 4.0), (["fp8", "int8", "w8", "8bit"], 8.0)];
    known.into_iter().find(|(words, _)| words.iter().any(|word| name.contains(word))).map(|(_, bits)| bits)
}

fn cache_bits(scheme: &Value) -> Option<f64> {
    match (scheme.as_str().unwrap_or_default().to_lowercase().as_str(), number(&scheme["num_bits"])) {
        ("fp8", _) | (_, Some(8.0)) => Some(8.0),
        ("nvfp4", _) => Some(NVFP4_BITS),
        (_, Some(4.0)) if scheme["type"] == "float" => Some(NVFP4_BITS),
        _ => None,
    }
}

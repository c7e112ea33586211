//! The model of a plan, and the engine that follows from a model and a GPU.
//!
//! A model comes from the built-in table, or from a `config.json` that is on the disk or on the [`hub`]. [`config`] reads its fields,
//! [`layers`] finds the kind of each layer, [`mixer`] its caches, [`quantization`] their precision, and [`sizes`] adds them up.

mod checkpoint;
pub mod config;
pub mod hub;
pub mod layers;
mod mistral;
pub mod mixer;
pub mod quantization;
pub mod sizes;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use kvkeep_core::size::ByteSize;
use kvkeep_input::printable;
use serde::Deserialize;

use self::checkpoint::CheckpointFiles;
use self::sizes::Model;
use super::kv_cache::LayerCache;
use super::settings::{Assignment, Setting, Setup};

/// GPUs of a host.
pub const GPUS_PER_NODE: f64 = 8.0;
/// Share of the memory of a GPU that an engine uses.
const USED_GPU_MEMORY: f64 = 0.9;
/// Largest share of the memory of an engine's GPUs for the weights.
const MAX_WEIGHT_SHARE: f64 = 0.6;
/// Words at the end of a name that leave the layers of a model as they are.
const VARIANTS: &[&str] = &[
    "base", "chat", "it", "instruct", "thinking", "exp", "bf16", "fp8", "fp4", "nvfp4", "int8", "int4", "awq", "gptq",
    "gguf",
];
/// The last sentence of each error.
const OTHER_WAYS: &str = "--model takes a config.json, its folder, OWNER/NAME on the hub, or a name from `kvkeep plan --list`. You \
                          can also set the numbers (docs/reference/planning-settings.md): --set model.token_bytes=128KiB --set model.active_parameters=8B";

/// A row of `models.toml`.
#[derive(Deserialize)]
struct BuiltIn {
    caches: Vec<(usize, LayerCache)>,
    active_parameters: f64,
    weight_bytes: ByteSize,
    doubles_at: f64,
}

/// Returns the built-in models by their names.
pub fn table() -> BTreeMap<String, Model> {
    let rows: BTreeMap<String, BuiltIn> = toml::from_str(include_str!("models.toml")).expect("the table is valid");
    let model = |(name, row): (String, BuiltIn)| {
        let settings = vec![
            Assignment(Setting::ActiveParameters, row.active_parameters),
            Assignment(Setting::WeightBytes, row.weight_bytes.0 as f64),
            Assignment(Setting::DoublesAt, row.doubles_at),
        ];
        let origin = format!("the built-in model {name}");
        let caches = row.caches.iter().flat_map(|(layers, cache)| vec![*cache; *layers]).collect();
        (name, Model { origin, settings, caches, ..Model::default() })
    };
    rows.into_iter().map(model).collect()
}

/// Finds the model that `--model` names: on the disk, in the table, in the cache of the hub, or on the hub, in this order.
///
/// # Errors
/// It is nowhere, or its `config.json` cannot be read or understood.
pub fn find(name: &str) -> anyhow::Result<Model> {
    let (name, short) = (name.trim(), short_name(name));
    locate(name, true).map_err(|error| {
        let hint = similar(&short).map(|similar| format!("The most similar built-in model is {similar}. "));
        anyhow!(
            "--model {}: {}. {}{OTHER_WAYS}",
            printable(name),
            printable(&format!("{error:#}")),
            hint.unwrap_or_default()
        )
    })
}

fn locate(name: &str, may_be_draft: bool) -> anyhow::Result<Model> {
    let path = Path::new(name);
    let file = if path.is_dir() { hub::config_in(path) } else { path.exists().then(|| path.to_owned()) };
    if let Some(file) = file {
        return describe(&CheckpointFiles::on_disk(&file)?, may_be_draft);
    }
    let repository = hub::repository(name);
    let key = without_dashes(&short_name(name));
    if let Some((_, mut model)) = table().into_iter().find(|(own, _)| without_dashes(own) == key) {
        if repository.is_none() && name.contains('/') {
            model.assumptions.push("The path has no config.json, so the model was identified by its name.".to_owned());
        }
        return Ok(model);
    }
    match repository {
        _ if path.join("adapter_config.json").exists() => bail!("this is an adapter, so name its base model"),
        _ if path.is_dir() => bail!("this folder has no config.json"),
        None if name.contains('/') || name.ends_with(".json") => bail!("there is no such file or folder"),
        None => bail!("no file, folder or built-in model has this name"),
        Some(repository) => describe(&CheckpointFiles::on_hub(repository)?, may_be_draft),
    }
}

fn describe(files: &CheckpointFiles, may_be_draft: bool) -> anyhow::Result<Model> {
    let Some(verifier) = files.verifier() else { return files.model() };
    ensure!(may_be_draft, "this is a draft model, too");
    let mut model = locate(verifier, false).map_err(|error| error.context(format!("its verifier {verifier:.200}")))?;
    model
        .assumptions
        .insert(0, "This is the verifier of the named draft model, which itself is not counted.".to_owned());
    Ok(model)
}

/// Returns the last part of a name or a path, in the spelling of the table.
fn short_name(name: &str) -> String {
    let lower = hub::repository(name.trim()).unwrap_or(name).trim().to_lowercase().replace([' ', '_', ':'], "-");
    let last = lower.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    last.trim_start_matches("meta-").trim_end_matches("-instruct").to_owned()
}

/// Removes the dashes of a name, except between two numbers.
fn without_dashes(name: &str) -> String {
    let words = name.split('-');
    words.fold(String::new(), |joined, word| {
        let is_between_numbers = joined.ends_with(char::is_numeric) && word.starts_with(char::is_numeric);
        joined + if is_between_numbers { "-" } else { "" } + word
    })
}

/// Returns the built-in model of which a name is a variant or a misspelling. Another number always means another model.
fn similar(short: &str) -> Option<String> {
    let is_variant = |word: &&str| VARIANTS.contains(word) || word.len() == 4 && word.parse::<u16>().is_ok();
    let mut words = Vec::from_iter(short.split('-'));
    while words.pop_if(|word| is_variant(word)).is_some() {}
    let (name, digits) = (words.join("-"), |name: &str| name.replace(|c: char| !c.is_ascii_digit(), ""));
    table().into_keys().find(|own| digits(own) == digits(&name) && strsim::damerau_levenshtein(own, &name) <= 1)
}

/// Derives the numbers of the model and of one engine that are not set.
///
/// # Errors
/// There is no model, or its weights do not fit into the GPUs.
pub fn derive_engine(setup: &mut Setup) -> anyhow::Result<()> {
    use Setting::*;
    ensure!(
        (setup.has(TokenBytes) || !setup.caches.is_empty()) && setup.has(ActiveParameters),
        "the plan needs the size of a token and the parameters of a model. {OTHER_WAYS}"
    );
    if !setup.has(WeightBytes) {
        setup.set(WeightBytes, 2.0 * setup[ActiveParameters], "2 * model.active_parameters");
    }
    if !setup.has(DoublesAt) {
        setup.set(DoublesAt, 32_768.0, "default");
    }
    setup.derive(EngineGpus, |s| (s[WeightBytes] / (MAX_WEIGHT_SHARE * s[GpuMemory])).max(1.0).log2().ceil().exp2());
    setup.derive(EnginePrefill, |s| s[EngineGpus] * s[GpuFlops] / (2.0 * s[ActiveParameters]));
    setup.derive(EngineStep, |s| s[WeightBytes].min(2.0 * s[ActiveParameters]) / (s[EngineGpus] * s[GpuBandwidth]));
    setup.derive(TensorParallel, |s| s[EngineGpus].min(GPUS_PER_NODE));
    let layout = setup.layout();
    setup.derive(EngineCache, |s| (USED_GPU_MEMORY * s[EngineGpus] * s[GpuMemory] - s[WeightBytes]) / layout.copies);
    setup.derive(EngineBlock, |_| layout.block);
    setup.derive(TokenBytes, |_| layout.token_bytes());
    setup.derive(CheckpointBytes, |_| layout.checkpoint_bytes());
    let size = |setting: Setting| setting.info().unit.show(setup[setting]);
    ensure!(
        setup[EngineCache] >= 0.0,
        "weights of {} do not fit into {} GPUs with {}: raise engine.gpus, or set model.weight_bytes",
        size(WeightBytes),
        size(EngineGpus),
        size(GpuMemory)
    );
    ensure!(
        setup[GpuTier] <= setup[EngineCache],
        "gpu_tier ({}) is a part of engine.cache ({}), and must not be larger",
        size(GpuTier),
        size(EngineCache)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_model_gives_an_engine_with_memory_for_a_cache() {
        for name in table().keys().map(String::as_str).chain(["meta-llama/Llama-3.1-8B-Instruct"]) {
            let mut setup = find(name).unwrap().setup();
            derive_engine(&mut setup).unwrap();
            assert!(setup[Setting::EngineCache] > 20e9, "{name}");
        }
    }

    #[test]
    fn every_rank_holds_the_whole_cache_of_latent_attention() {
        let cached_tokens = |name, ranks| {
            let mut setup = find(name).unwrap().setup().with(Setting::TensorParallel, ranks);
            derive_engine(&mut setup).unwrap();
            setup[Setting::EngineCache] / setup[Setting::TokenBytes]
        };
        assert_eq!(cached_tokens("deepseek-v3", 1.0) / cached_tokens("deepseek-v3", 8.0), 8.0);
        assert_eq!(cached_tokens("qwen3-235b-a22b", 1.0) / cached_tokens("qwen3-235b-a22b", 8.0), 2.0);
    }

    #[test]
    fn a_built_in_model_is_found_under_its_usual_names() {
        for name in [
            "Llama 3.1 8B",
            "llama3.1:8b",
            "meta-llama/Meta-Llama-3.1-8B-Instruct",
            "https://huggingface.co/meta-llama/Llama-3.1-8B/tree/main",
            "/no/such/folder/Llama-3.1-8B/",
        ] {
            let model = find(name).unwrap();
            assert_eq!(model.origin, "the built-in model llama-3.1-8b");
            assert_eq!(model.assumptions.len(), usize::from(name.starts_with('/')), "{name}");
        }
    }

    #[test]
    fn only_variants_and_misspellings_get_a_suggestion() {
        let suggested = |name| similar(&short_name(name));
        assert_eq!(suggested("Qwen/Qwen3-32B-FP8").unwrap(), "qwen3-32b");
        assert_eq!(suggested("Qwen3-30B-A3B-Instruct-2507").unwrap(), "qwen3-30b-a3b");
        assert_eq!(suggested("lama-3.3-70b").unwrap(), "llama-3.3-70b");
        for other in ["config.json", "qwen3-4b", "llama-3.3-7b", "glm-5-air", "deepseek-v3.1", "qwen3-vl-8b", ""] {
            assert_eq!(suggested(other), None, "{other}");
        }
    }
}

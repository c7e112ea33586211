//! The fields of a `config.json`, which each family of models names and nests differently.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::mistral;

/// The objects in which multimodal models keep their language model.
const LANGUAGE_MODELS: [&str; 4] = ["thinker_config", "text_config", "llm_config", "language_config"];
/// Maximum number of layers.
pub const MAX_LAYERS: f64 = 1024.0;
/// Largest number in a field.
const MAX_NUMBER: f64 = 1e9;

/// The contents of `fields.toml`.
#[derive(Deserialize)]
struct KnownFields {
    size_words: Vec<String>,
    harmless: Vec<String>,
    names: BTreeMap<String, Vec<String>>,
    implied: BTreeMap<String, Map<String, Value>>,
    nested: BTreeMap<String, Map<String, Value>>,
}

static KNOWN: LazyLock<KnownFields> =
    LazyLock::new(|| toml::from_str(include_str!("fields.toml")).expect("the table is valid"));

/// Parses one of the JSON files of a model.
pub(super) fn object(text: &str) -> anyhow::Result<Map<String, Value>> {
    // Python writes these words, which JSON does not have, into the files of models with Mamba layers.
    let text = ["-Infinity", "Infinity", "NaN"].iter().fold(text.to_owned(), |text, word| text.replace(word, "null"));
    match serde_json::from_str(&text) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => bail!("this is not the configuration of a model, which is a JSON object"),
        Err(error) if error.is_eof() => {
            bail!("the file is empty or cut off in line {}: copy it again", error.line())
        }
        Err(error) => bail!(
            "line {} is not valid JSON at column {}: use the file as it is published, without comments or trailing commas",
            error.line(),
            error.column()
        ),
    }
}

/// The configuration of a language model.
#[derive(Clone)]
pub struct ModelConfig {
    fields: Map<String, Value>,
    /// Whether the language model is a part of a larger one.
    pub is_nested: bool,
    /// The fields that have the default of their family, as `NAME = VALUE`.
    pub defaults: Vec<String>,
}

impl ModelConfig {
    /// Reads the text of a `config.json`.
    ///
    /// # Errors
    /// It is not a JSON object.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let mut fields = object(text)?;
        let mut is_nested = false;
        for name in LANGUAGE_MODELS {
            if let Some(Value::Object(mut inner)) = fields.remove(name) {
                // Other outer fields, such as hidden_size, can be those of a projector.
                for shared in
                    ["quantization_config", "compression_config", "dtype", "torch_dtype", "tie_word_embeddings"]
                {
                    if inner.get(shared).is_none_or(Value::is_null) {
                        inner.extend(fields.remove_entry(shared));
                    }
                }
                fields = inner;
                is_nested = true;
            }
        }
        for (outer, inner) in fields.clone().iter().filter(|(name, _)| !KNOWN.names.contains_key(*name)) {
            let inner = inner.as_object().into_iter().flatten();
            fields.extend(inner.map(|(name, value)| (format!("{outer}.{name}"), value.clone())));
        }
        if let Some(layers) = fields.get("n_layers").and_then(Value::as_f64) {
            mistral::expand(&mut fields, layers.min(MAX_LAYERS) as usize);
        }
        let mut config = Self { fields, is_nested, defaults: Vec::new() };
        let family = config.family().to_owned();
        let is_own = |name: &str| name.strip_suffix('*').map_or(name == family, |start| family.starts_with(start));
        let implied = KNOWN.implied.iter().filter(|(name, _)| is_own(name)).map(|(_, values)| (values, false));
        for (values, is_size) in implied.chain(KNOWN.nested.get(&family).filter(|_| is_nested).zip(Some(true))) {
            for (name, value) in values {
                if config.get(name).is_none() {
                    config.fields.insert(name.clone(), value.clone());
                    config.defaults.extend(is_size.then(|| format!("{name} = {value}")));
                }
            }
        }
        Ok(config)
    }

    /// Returns the fields that seem to be about sizes, and that the planner does not read.
    pub fn unknown_sizes(&self) -> impl Iterator<Item = &String> {
        let is_unknown = |name: &str| {
            name.split(['_', '.']).any(|word| KNOWN.size_words.iter().any(|own| own == word))
                && !KNOWN.harmless.iter().any(|part| name.contains(part))
                && !KNOWN.names.keys().chain(KNOWN.names.values().flatten()).any(|own| own == name)
        };
        let is_set = |value: &Value| value.as_f64().is_some_and(|number| number > 0.0) || value.get(0).is_some();
        let set = self.fields.iter().filter(move |(_, value)| is_set(value)).map(|(name, _)| name);
        set.filter(move |name| is_unknown(name.trim_start_matches("swa_")))
    }

    /// Returns the configuration of one layer, which can replace some fields.
    #[must_use]
    pub fn of_layer(&self, index: usize, has_window: bool) -> Self {
        let layers = self.get("per_layer_config").and_then(Value::as_object);
        let own = layers.and_then(|layers| layers.iter().find(|(key, _)| key.parse() == Ok(index))?.1.as_object());
        let mut config = self.clone();
        for (name, value) in self.fields.iter().filter(|(_, value)| has_window && !value.is_null()) {
            config.fields.extend(name.strip_prefix("swa_").map(|name| (name.to_owned(), value.clone())));
        }
        config.fields.extend(own.cloned().unwrap_or_default());
        if let Some(block) = self.list("block_configs").and_then(|blocks| blocks.get(index)) {
            // Llama-Nemotron states the sizes of a layer relative to those of the model.
            let with = |name, own: &Value| self.number(name).ok().flatten().zip(own.as_f64());
            let heads = with("num_attention_heads", &block["attention"]["n_heads_in_group"]);
            let heads = heads.map(|(all, in_group)| (all / in_group).floor());
            let width = with("hidden_size", &block["ffn"]["ffn_mult"]);
            let width = width.map(|(hidden, factor)| ((2.0 * factor * hidden / 3.0).floor() / 256.0).ceil() * 256.0);
            let width = width.or(block["ffn"]["intermediate_size"].as_f64());
            for (name, size) in [("num_key_value_heads", heads), ("intermediate_size", width)] {
                config.fields.extend(size.map(|size| (name.to_owned(), size.into())));
            }
        }
        config
    }

    /// Whether a layer of Llama-Nemotron lacks its `attention` or its `ffn`.
    pub fn lacks(&self, index: usize, part: &str) -> bool {
        let block = self.list("block_configs").and_then(|blocks| blocks.get(index));
        block.is_some_and(|block| block[part]["no_op"] == true || block[part]["replace_with_linear"] == true)
    }

    /// Returns the values that are not null under all names of a field, which must be in `fields.toml`.
    fn values(&self, name: &str) -> impl Iterator<Item = (&String, &Value)> + use<'_> {
        let (name, others) = KNOWN.names.get_key_value(name).expect("the table has each field that is read");
        let values = [name].into_iter().chain(others).filter_map(|name| self.fields.get_key_value(name));
        values.filter(|(_, value)| !value.is_null())
    }

    /// Returns a field, unless it is null.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.values(name).next().map(|(_, value)| value)
    }

    /// Returns `model_type`, or an empty text.
    pub fn family(&self) -> &str {
        self.text("model_type").unwrap_or_default()
    }

    /// Returns a field that is a text.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.as_str()
    }

    /// Returns a field that is true or false.
    pub fn flag(&self, name: &str) -> Option<bool> {
        self.get(name)?.as_bool()
    }

    /// Returns a field that is a list.
    pub fn list(&self, name: &str) -> Option<&[Value]> {
        Some(self.get(name)?.as_array()?)
    }

    /// Returns an item of a list or a letter of a text, and an empty text if there is none.
    pub fn item(&self, name: &str, index: usize) -> String {
        match self.list(name).and_then(|items| items.get(index)) {
            Some(item) => item.as_str().map_or_else(|| item.to_string(), str::to_owned),
            None => self.text(name).and_then(|text| text.get(index..=index)).unwrap_or_default().to_owned(),
        }
    }

    /// Returns a field, unless it is 0. Of a list with a number for each layer, it returns the mean.
    ///
    /// # Errors
    /// The field is not a whole number.
    pub fn number(&self, name: &str) -> anyhow::Result<Option<f64>> {
        for (name, value) in self.values(name) {
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            let number = |value: &Value| value.as_f64().or_else(|| value.as_str()?.trim().parse().ok());
            let is_whole = |number: &f64| (0.0..=MAX_NUMBER).contains(number) && number.fract() == 0.0;
            let sum: Option<f64> = values.iter().map(|value| number(value).filter(is_whole)).sum();
            ensure!(sum.is_some(), "the field {name} must be a whole number from 0 to {MAX_NUMBER}");
            if let Some(sum) = sum.filter(|sum| *sum > 0.0) {
                return Ok(Some(sum / values.len() as f64));
            }
        }
        Ok(None)
    }

    /// Returns [`Self::number`] for a field without a default.
    ///
    /// # Errors
    /// It is missing or wrong.
    pub fn required(&self, name: &str) -> anyhow::Result<f64> {
        self.number(name)?.with_context(|| format!("the field {name} is missing or 0"))
    }
}

//! The files from which vLLM takes the sizes of a model, in a folder or on the hub.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvkeep_input::{printable, text};

use super::config::ModelConfig;
use super::hub::{self, CONFIG_FILES, Hub, ModelFile};
use super::quantization::Quantization;
use super::sizes::{self, Model};

/// A configuration, and the places where further files of its model can be.
pub struct CheckpointFiles {
    origin: String,
    config: ModelConfig,
    folder: Option<PathBuf>,
    repository: Option<String>,
}

impl CheckpointFiles {
    /// Reads a configuration. If it was renamed, its neighbours may belong to other models, and are ignored.
    pub fn on_disk(file: &Path) -> anyhow::Result<Self> {
        let folder = file.parent().filter(|_| CONFIG_FILES.iter().any(|name| file.ends_with(name)));
        Ok(Self { folder: folder.map(Path::to_owned), ..Self::parse(read(file)?)? })
    }

    /// Reads the configuration of a repository from the hub's cache, or downloads it.
    pub fn on_hub(repository: &str) -> anyhow::Result<Self> {
        let hub = Hub::from_environment();
        let files = match hub.cached(repository) {
            Some(file) => Self::on_disk(&file)?,
            None => Self::parse(hub.download_config(repository)?)?,
        };
        // A cache without the weights may lack other files, too.
        let is_complete = files.folder.as_ref().is_some_and(|folder| hub::has_weights(folder, ""));
        Ok(Self { repository: (!is_complete).then(|| repository.to_owned()), ..files })
    }

    fn parse(ModelFile { origin, text }: ModelFile) -> anyhow::Result<Self> {
        let config = ModelConfig::parse(&text).with_context(|| origin.clone())?;
        Ok(Self { origin, config, folder: None, repository: None })
    }

    /// Returns the name of the model that vLLM serves if this one only drafts its tokens.
    pub fn verifier(&self) -> Option<&str> {
        self.config.get("speculators_config")?["verifier"]["name_or_path"].as_str()
    }

    /// Counts the model. If the hub fails to say whether it has a further file, the result has a warning.
    pub fn model(&self) -> anyhow::Result<Model> {
        let mut warning = None;
        let quantization = Quantization::find(&self.config, |name| {
            if Path::new(&self.origin).ends_with(name) {
                return Ok(None);
            }
            if let Some(file) = self.folder.as_ref().map(|folder| folder.join(name)).filter(|file| file.exists()) {
                return read(&file).map(Some);
            }
            let Some(repository) = self.repository.as_ref().filter(|_| warning.is_none()) else { return Ok(None) };
            Ok(Hub::from_environment().download(repository, name).unwrap_or_else(|error| {
                warning = Some(printable(&format!(
                    "{repository} may declare a quantization in {name}, which was not read: {error:#}. Check model.weight_bytes and \
                     model.kv_bits."
                )));
                None
            }))
        })?;
        let model = sizes::of(&self.config, quantization.as_ref()).with_context(|| self.origin.clone())?;
        Ok(Model { origin: printable(&self.origin), warning, ..model })
    }
}

fn read(file: &Path) -> anyhow::Result<ModelFile> {
    let origin = file.display().to_string();
    let text =
        text::read(file, text::MAX_SMALL_FILE).with_context(|| format!("cannot read {origin} as a configuration"))?;
    Ok(ModelFile { origin, text })
}

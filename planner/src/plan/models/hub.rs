//! The small files of a model on the Hugging Face hub or in its local cache. The environment variables are those of
//! `huggingface_hub`. Nothing is written to the cache.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use kvkeep_input::text::{self, MAX_SMALL_FILE};
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{StatusCode, Url};

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
/// Time for the whole download.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns `OWNER/NAME` if a text is such a name, or the address of its page.
pub fn repository(name: &str) -> Option<&str> {
    let page = ["https://huggingface.co/", "https://hf.co/", "huggingface.co/", "hf.co/", "hf://"];
    let name = match page.iter().find_map(|start| name.strip_prefix(start)) {
        Some(rest) => rest.match_indices('/').nth(1).map_or(rest, |(end, _)| &rest[..end]),
        None => name,
    };
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric())
            && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let (owner, model) = name.split_once('/')?;
    (is_word(owner) && is_word(model) && !model.ends_with(".json")).then_some(name)
}

/// The files that can describe a model. Some of Mistral's have only the second one.
pub const CONFIG_FILES: [&str; 2] = ["config.json", "params.json"];

/// A file of a model.
pub struct ModelFile {
    /// Its path or its address.
    pub origin: String,
    /// Its contents.
    pub text: String,
}

/// Whether a folder has a file of weights whose name begins like this.
pub fn has_weights(folder: &Path, start: &str) -> bool {
    let mut names =
        folder.read_dir().into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.any(|name| name.starts_with(start) && name.ends_with(".safetensors"))
}

/// Returns the `config.json` of a model's folder. In a folder of the cache, it is that of the branch `main` or of the only snapshot.
pub fn config_in(folder: &Path) -> Option<PathBuf> {
    let config = |folder: &Path| {
        let mut files = CONFIG_FILES.into_iter().map(|name| folder.join(name)).filter(|file| file.exists());
        // vLLM prefers params.json if the weights have Mistral's format.
        if has_weights(folder, "consolidated") { files.next_back() } else { files.next() }
    };
    let snapshots = folder.join("snapshots");
    let main = || config(&snapshots.join(text::read(&folder.join("refs/main"), MAX_SMALL_FILE).ok()?.trim()));
    let only = || {
        let mut configs = snapshots.read_dir().ok()?.filter_map(|entry| config(&entry.ok()?.path()));
        configs.next().filter(|_| configs.next().is_none())
    };
    config(folder).or_else(main).or_else(only)
}

/// The hub as the environment describes it.
pub struct Hub {
    endpoint: String,
    home: PathBuf,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

fn is_on(name: &str) -> bool {
    variable(name).is_some_and(|value| ["1", "on", "yes", "true"].contains(&value.to_lowercase().as_str()))
}

fn path_in(name: &str) -> Option<PathBuf> {
    let path = variable(name)?;
    Some(path.strip_prefix("~/").map_or_else(|| path.as_str().into(), in_home))
}

fn in_home(path: &str) -> PathBuf {
    std::env::home_dir().unwrap_or_default().join(path)
}

impl Hub {
    /// Reads the environment.
    pub fn from_environment() -> Self {
        let caches = path_in("XDG_CACHE_HOME").unwrap_or_else(|| in_home(".cache"));
        let home = path_in("HF_HOME").unwrap_or_else(|| caches.join("huggingface"));
        Self { endpoint: variable("HF_ENDPOINT").unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned()), home }
    }

    fn cache(&self) -> PathBuf {
        path_in("HF_HUB_CACHE").or_else(|| path_in("HUGGINGFACE_HUB_CACHE")).unwrap_or_else(|| self.home.join("hub"))
    }

    /// Returns the `config.json` of a repository if the cache has it.
    pub fn cached(&self, repository: &str) -> Option<PathBuf> {
        config_in(&self.cache().join(format!("models--{}", repository.replace('/', "--"))))
    }

    /// Returns the header for `HF_TOKEN`, or for the token that `hf auth login` has saved.
    fn authorization(&self) -> anyhow::Result<Option<HeaderValue>> {
        let file = path_in("HF_TOKEN_PATH").unwrap_or_else(|| self.home.join("token"));
        let token = variable("HF_TOKEN").or_else(|| text::read(&file, MAX_SMALL_FILE).ok());
        let Some(token) = token.filter(|token| !token.trim().is_empty() && !is_on("HF_HUB_DISABLE_IMPLICIT_TOKEN"))
        else {
            return Ok(None);
        };
        let mut header = HeaderValue::from_bytes(format!("Bearer {}", token.trim()).as_bytes())
            .map_err(|_| anyhow!("the token in HF_TOKEN or {} must be a single line", file.display()))?;
        header.set_sensitive(true);
        Ok(Some(header))
    }

    /// Downloads the `config.json` of a repository.
    ///
    /// # Errors
    /// Downloads are turned off, the hub cannot be reached, or it does not give the file to this user.
    pub fn download_config(&self, repository: &str) -> anyhow::Result<ModelFile> {
        let found = CONFIG_FILES.into_iter().find_map(|file| self.download(repository, file).transpose());
        found.context("this repository on the hub has no config.json: name the model that it was made from")?
    }

    /// Downloads any small file. `None`: the repository lacks it.
    ///
    /// # Errors
    /// As [`Self::download_config`].
    pub fn download(&self, repository: &str, file: &str) -> anyhow::Result<Option<ModelFile>> {
        if let Some(switch) = ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"].into_iter().find(|name| is_on(name)) {
            bail!("the cache {} does not have its {file}, and {switch} forbids a download", self.cache().display());
        }
        let url = Url::parse(&format!("{}/{repository}/resolve/main/{file}", self.endpoint.trim_end_matches('/')));
        let url = url.ok().filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.with_context(|| format!("HF_ENDPOINT must be an address such as {DEFAULT_ENDPOINT}"))?;
        // Unlike the whole address, this has no password.
        let address = url.origin().ascii_serialization() + url.path();
        let authorization = self.authorization()?;
        // The caller may be a task of another runtime, which must not start a second one on its thread.
        let thread = std::thread::spawn(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(get(url, authorization))
        });
        let Some(bytes) = thread.join().map_err(|_| anyhow!("the download has panicked"))?? else { return Ok(None) };
        let text = text::from_bytes(&bytes).with_context(|| address.clone())?;
        Ok(Some(ModelFile { origin: address, text }))
    }
}

async fn get(url: Url, authorization: Option<HeaderValue>) -> anyhow::Result<Option<Vec<u8>>> {
    kvkeep_tls::install_provider();
    let hub = url.origin().ascii_serialization();
    let has_token = authorization.is_some();
    let is_config = Path::new(url.path()).ends_with(CONFIG_FILES[0]);
    let unreachable = |error: reqwest::Error| {
        let cause = match error.is_timeout() {
            true => format!("no answer within {} s", TIMEOUT.as_secs()),
            false => anyhow::Error::new(error.without_url()).root_cause().to_string(),
        };
        anyhow!("cannot reach {hub} ({cause}): check the network, HF_ENDPOINT, HTTPS_PROXY and SSL_CERT_FILE")
    };
    let agent = concat!("kvkeep-bench/", env!("CARGO_PKG_VERSION"));
    let client = reqwest::Client::builder().timeout(TIMEOUT).user_agent(agent).build().map_err(unreachable)?;
    // reqwest drops this header if a redirect leaves the host.
    let headers = authorization.map(|value| (AUTHORIZATION, value)).into_iter().collect();
    let mut response = client.get(url).headers(headers).send().await.map_err(unreachable)?;
    let token = if has_token { "check that your token (HF_TOKEN) may read it" } else { "set HF_TOKEN" };
    match (response.status(), response.headers().get("x-error-code").and_then(|code| code.to_str().ok())) {
        (status, _) if status.is_success() => {}
        (_, Some("GatedRepo")) => bail!("this model is gated: accept its terms on {hub}, and {token}"),
        (_, Some("EntryNotFound")) => return Ok(None),
        // Mirrors send no code. The first request has shown that the repository exists.
        (StatusCode::NOT_FOUND, _) if !is_config => return Ok(None),
        // Without a token, the hub does not tell a private model from an unknown one.
        (StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND, _) => {
            bail!("{hub} has no public model of this name: check the spelling, or if it is private, {token}")
        }
        (StatusCode::FORBIDDEN, _) => bail!("{hub} forbids the download: if the model is gated or private, {token}"),
        (status, _) => bail!("{hub} answered {status}: try again later"),
    }
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
        bytes.extend_from_slice(&chunk);
        ensure!(
            bytes.len() as u64 <= MAX_SMALL_FILE.0,
            "the answer of {hub} is larger than the limit of {MAX_SMALL_FILE}"
        );
    }
    Ok(Some(bytes))
}

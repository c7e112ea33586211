//! Finds out what one process of the engine computes: its weights, its build, the geometry of its files, and the KV cache of the probe.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::task::spawn_blocking;

use super::LlamaArgs;
use super::folder::{FileName, Folder};
use super::format::{Geometry, SlotFile};
use super::server::{Props, Server};
use super::sketch::{Sketch, type_of};
use super::table::{Content, Reservation};
use super::weights::{Weights, digest_of};

const PROBE_TOKENS: u32 = 32;

pub struct Identity {
    props: Props,
    files: Weights,
    /// The plain name of the namespace.
    pub name: String,
    /// The digest of the weights.
    pub weights: String,
    /// The digest of what else the engine reveals.
    pub configuration: String,
    pub geometry: Geometry,
    pub dtype: &'static str,
    /// Stands for the settings that the engine does not report, such as its rope scaling.
    pub probe: Sketch,
    /// Time to compute one token of the probe.
    pub token_time: Duration,
}

/// Fails if a cache cannot be right for this engine. It changes no slot.
pub async fn check_engine(server: &Server, props: &Props) -> Result<()> {
    ensure!(
        props.identify_process(),
        "the engine has no random media marker, by which the gateway notices a restart: update it, or unset LLAMA_MEDIA_MARKER"
    );
    // Their scales can change at any moment, and no slot file records them.
    ensure!(!server.has_adapters().await?, "the engine has LoRA adapters: merge them into the model");
    Ok(())
}

fn file_stem(props: &Props) -> String {
    Path::new(&props.model_path).file_stem().map_or_else(|| "gguf".into(), |stem| stem.to_string_lossy().into_owned())
}

/// Makes the engine save a slot, and returns the file, whose name is gone by then. `None`: the slot is empty.
pub async fn saved_file(server: &Server, slot: &Reservation, name: FileName) -> Result<Option<std::fs::File>> {
    slot.check_exclusive()?;
    let (tokens, bytes) = server.save(slot.id, &name.name).await?;
    let file = name.open()?;
    // The engine reports success even if it could not write.
    let length = file.metadata()?.len();
    ensure!(length == bytes, "the engine has saved {length} bytes and reports {bytes}: free some space in --slot-dir");
    slot.check_exclusive()?;
    Ok((tokens > 0).then_some(file))
}

/// The KV cache of a fixed prompt.
pub struct Probe {
    geometry: Geometry,
    sketch: Sketch,
    time: Duration,
}

impl Probe {
    pub async fn run(server: &Server, folder: &Folder, slot: &mut Reservation) -> Result<Self> {
        const DISPLACED: &str = "another request has displaced the probe";
        slot.check_exclusive()?;
        let advice = "the engine refuses slot files: start it with --slot-save-path, and without --mmproj";
        server.erase(slot.id).await.context(advice)?;
        // Every vocabulary has these ids.
        let tokens: Vec<_> = (0..PROBE_TOKENS).map(|n| 100 + n * 37 % 127).collect();
        let time = server.compute(slot.id, &tokens, false).await?;
        slot.claim(Content::default());
        let file = saved_file(server, slot, folder.probe_name(slot.id)).await?.context(DISPLACED)?;
        let examine = move || {
            let (geometry, file) = SlotFile::examine(file)?;
            ensure!(file.tokens == tokens, DISPLACED);
            Ok(Self { sketch: Sketch::of(&file, &geometry)?, geometry, time })
        };
        spawn_blocking(examine).await?
    }
}

impl Identity {
    pub async fn new(args: &LlamaArgs, props: &Props, files: Weights, probe: Probe) -> Result<Self> {
        let Probe { geometry, sketch, time } = probe;
        let weights = match (&args.weights_id, files.clone()) {
            // The name of the file still tells models apart if only the engine is restarted.
            (Some(name), _) => digest_of(&[name.as_bytes(), file_stem(props).as_bytes()]),
            (None, files) => spawn_blocking(move || files.digest()).await??,
        };
        Ok(Self {
            props: props.clone(),
            files,
            name: args.namespace.clone().unwrap_or_else(|| file_stem(props)),
            weights,
            configuration: digest_of(&[props.build.as_bytes(), &geometry.signature()]),
            dtype: type_of(geometry.planes().first().map_or(0, |plane| plane.kind))?.0,
            probe: sketch,
            geometry,
            token_time: time / PROBE_TOKENS,
        })
    }

    /// Fails unless the engine is still the process that was identified. Call it after a save or a restore: a check before it would miss
    /// a restart in between.
    pub async fn confirm(&self, server: &Server) -> Result<()> {
        ensure!(server.props().await? == self.props, "the engine has restarted");
        self.files.check()
    }
}

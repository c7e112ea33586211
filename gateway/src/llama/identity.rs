//! Identifies what one process of the engine computes.
//!
//! Stored KV cache is valid only for an engine that would compute the same values. Its identity therefore covers the
//! weights, the build, the geometry of the slot files, and the *probe*, which is the KV cache of a fixed prompt.
//!
//! The number of slots counts only for models with a state. After each restore and save, the gateway checks that
//! process and files are unchanged. Only the probe can notice files that were replaced between the engine's start and
//! the gateway's. Late positions cannot be probed with compressed caches, which causes a warning.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kvkeep_client::identity::{self as sdk, Sketch, SketchEncoding};
use tokio::task::spawn_blocking;

use super::behavior::Behavior;
use super::format::spread::Caches;
use super::format::{Geometry, SlotFile};
use super::server::{Props, Server};
use super::sketch::{sketch_from, sketch_of, type_of};
use super::slot_content::Content;
use super::slot_dir::{FileName, Folder};
use super::slot_table::Reservation;
use super::weights::{Weights, digest_of};
use crate::args::LlamaArgs;

const PROBE_TOKENS: usize = 32;
/// Tokens that are computed at each late position.
const LATE_TOKENS: usize = 8;
/// The engine refuses a prompt that fills its context.
const SPARE_TOKENS: usize = 8;
/// The number changes with the probe's tokens and with the format of a sketch.
const PROBE_NOTE: &str = "llama.cpp probe 1";
const DISPLACED: &str = "another request has displaced the probe";
const NOT_LATE: &str = "late positions are not probed, so change --namespace along with settings such as YaRN's";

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
    pub behavior: Arc<Behavior>,
    pub dtype: &'static str,
    /// Stands for the settings that the engine does not report, such as its rope scaling.
    pub probe: sdk::Probe,
    /// Time to compute one token of the probe.
    pub token_time: Duration,
}

/// Fails if a cache cannot be right for this engine. It changes no slot.
pub fn check_engine(props: &Props, has_adapters: bool) -> Result<()> {
    ensure!(
        props.identify_process(),
        "the engine has no random media marker, by which the gateway notices a restart: update it, or unset LLAMA_MEDIA_MARKER"
    );
    // Their scales can change at any moment, and no slot file records them.
    ensure!(!has_adapters, "the engine has LoRA adapters: merge them into the model");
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

/// Every vocabulary has these ids.
fn probe_tokens(count: usize) -> Vec<u32> {
    (0..count as u32).map(|n| 100 + n * 37 % 127).collect()
}

/// The KV cache of a fixed prompt.
pub struct Probe {
    geometry: Geometry,
    sketches: sdk::Probe,
    file: std::fs::File,
    time: Duration,
}

impl Probe {
    pub async fn run(server: &Server, folder: &Folder, slot: &mut Reservation) -> Result<Self> {
        slot.check_exclusive()?;
        server.erase(slot.id).await?;
        let tokens = probe_tokens(PROBE_TOKENS);
        let time = server.compute(slot.id, &tokens, false).await?;
        slot.claim(Content::default());
        let file = saved_file(server, slot, folder.probe_name(slot.id)).await?.context(DISPLACED)?;
        let examine = move || {
            let (geometry, examined) = SlotFile::examine(file.try_clone()?)?;
            ensure!(examined.tokens == tokens, DISPLACED);
            let sketches = sdk::Probe::new(PROBE_NOTE, SketchEncoding::Hex, sketch_of(&examined, &geometry)?);
            Ok(Self { geometry, sketches, file, time })
        };
        spawn_blocking(examine).await?
    }

    /// Adds late positions. This restores slot files, so the engine must be known to survive that.
    pub async fn add_late(
        &mut self,
        server: &Server,
        folder: &Folder,
        slot: &mut Reservation,
        context: usize,
    ) -> Result<()> {
        let file = self.file.try_clone()?;
        let geometry = self.geometry.clone();
        let short = spawn_blocking(move || Caches::open(file, geometry)).await?;
        let short = short.inspect_err(|error| tracing::warn!("{NOT_LATE}: {error}")).ok();
        let Some(short) = short.filter(|short| short.cells() > 0).map(Arc::new) else { return Ok(()) };
        let added = async {
            for (probed, length) in sdk::Probe::late_lengths(context).into_iter().rev().enumerate() {
                let sketch = late_sketch(server, folder, slot, &short, length).await;
                let Some(sketch) = sketch.with_context(|| format!("cannot probe position {length}"))? else {
                    ensure!(
                        short.may_need_full_window(),
                        "the engine has not continued the probe at position {length}"
                    );
                    if probed == 0 {
                        tracing::warn!("{NOT_LATE}: the engine cannot continue a window without a checkpoint");
                    }
                    break;
                };
                self.sketches.add_late(length, sketch);
            }
            anyhow::Ok(())
        };
        // No request may continue a prompt with gaps.
        added.await.and(server.erase(slot.id).await)
    }
}

/// Continues a long prompt whose only cells are those of the short probe. The new keys show the rotations at that length, and deeper layers
/// also show its temperature and which cells a window admits. `None`: the engine would have computed the whole prompt.
async fn late_sketch(
    server: &Server,
    folder: &Folder,
    slot: &Reservation,
    short: &Arc<Caches>,
    length: usize,
) -> Result<Option<Sketch>> {
    let tokens = probe_tokens(length - SPARE_TOKENS);
    let restored = tokens.len() - LATE_TOKENS;
    slot.check_exclusive()?;
    let name = folder.probe_name(slot.id);
    let file = name.create()?;
    let geometry = short.geometry.clone();
    let short = Arc::clone(short);
    spawn_blocking(move || short.write_spread(&file, &probe_tokens(restored))).await??;
    server.restore(slot.id, &name.name, restored).await?;
    // An engine that runs as another user could not overwrite the file.
    drop(name);
    if !server.continue_from(slot.id, &tokens, restored).await? {
        return Ok(None);
    }
    let file = saved_file(server, slot, folder.probe_name(slot.id)).await?.context(DISPLACED)?;
    let sketch = move || {
        let long = Caches::open(file, geometry)?;
        ensure!(long.tokens == tokens && long.cells() <= PROBE_TOKENS + LATE_TOKENS, DISPLACED);
        sketch_from(&long, restored)
    };
    spawn_blocking(sketch).await?.map(Some)
}

impl Identity {
    pub async fn new(
        args: &LlamaArgs,
        props: &Props,
        files: Weights,
        probe: Probe,
        behavior: Arc<Behavior>,
    ) -> Result<Self> {
        let Probe { geometry, sketches, time, .. } = probe;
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
            probe: sketches,
            geometry,
            behavior,
            token_time: time / PROBE_TOKENS as u32,
        })
    }

    /// Fails unless the engine is still the process that was identified. Call it after a save or a restore: a check before it would miss
    /// a restart in between.
    pub async fn confirm(&self, server: &Server) -> Result<()> {
        ensure!(server.props().await? == self.props, "the engine has restarted");
        self.files.check()
    }
}

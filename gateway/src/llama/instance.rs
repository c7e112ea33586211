//! Keeps what the gateway knows about one process of the engine.
//!
//! A restart empties the slots, and can change the model, the build and the flags. Everything that depends on those
//! belongs to an [`Instance`], which is replaced as a whole.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::adapters::scales_of;
use super::behavior::Behavior;
use super::detection::Detector;
use super::identity::{Identity, Probe, check_engine};
use super::namespaces::Binding;
use super::server::{Props, Server};
use super::slot_content::{CheckpointLimits, OccupiedCells, common_length};
use super::slot_dir::{Folder, number_of};
use super::slot_history::SlotHistory;
use super::slot_table::SlotTable;
use super::weights::Weights;
use super::{Shared, owner_of};
use crate::tenants::Tenant;

/// Requests wait for the identity until this long after trial and probe, since a restore usually saves more.
const MAX_IDENTITY_WAIT: Duration = Duration::from_secs(5);
/// Bounds of the pause after a failed attempt. It doubles, because an attempt can cost the content of a slot.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(60));
/// Saved files that may wait for KVKeep, beyond one for each slot.
const SPARE_FILES: usize = 2;
/// The engine's default for `--ubatch-size`.
const BATCH_TOKENS: usize = 512;
/// A reply is counted if it lacks more of the expected hits.
const SHORTFALL_TOKENS: usize = 128;
/// Without slot files, tenants have no cache for this long after another client has used the engine.
const OTHER_CLIENT_PAUSE: Duration = Duration::from_secs(60);
const EXAMINED: &str = "examined the engine";
const NO_IDENTITY: &str = "the engine runs without a persistent cache";

/// `None` during the first attempt.
type Identified = Option<Result<Arc<Identity>, Arc<anyhow::Error>>>;

pub struct Instance {
    pub props: Props,
    pub table: Arc<SlotTable>,
    pub files: Arc<Semaphore>,
    pub replaced: CancellationToken,
    pub shared: Arc<Shared>,
    pub server: Server,
    pub folder: Folder,
    pub history: SlotHistory,
    /// The engine's `--ubatch-size`, as far as its batches have shown it.
    pub batch_tokens: AtomicUsize,
    /// A content that the gateway does not recognize may not be the KV cache of its token ids.
    pub may_have_moved_chunks: AtomicBool,
    /// When the first attempt was done with the engine.
    tried_at: watch::Sender<Option<Instant>>,
    behavior: Mutex<Option<Arc<Behavior>>>,
    requested: Notify,
    /// Cancelled once the engine may be tried. One that serves embeddings can crash at any generation, so a client must ask first.
    pub detection_allowed: CancellationToken,
    shortfalls: AtomicU64,
    other_client_at: Mutex<Option<Instant>>,
    identified: watch::Sender<Identified>,
    is_probing: AtomicBool,
    has_adapters: AtomicBool,
    bindings: Mutex<Vec<Arc<Binding>>>,
}

impl Instance {
    pub fn start(shared: &Arc<Shared>, server: Server, props: Props) -> Arc<Self> {
        let folder = if server.model.is_some() { shared.folder.of_model(&props.alias) } else { shared.folder.clone() };
        let instance = Arc::new(Self {
            table: SlotTable::new(folder.clone(), props.slots),
            files: Arc::new(Semaphore::new(props.slots + SPARE_FILES)),
            props,
            replaced: CancellationToken::new(),
            shared: Arc::clone(shared),
            server,
            folder,
            history: SlotHistory::default(),
            batch_tokens: BATCH_TOKENS.into(),
            may_have_moved_chunks: AtomicBool::new(false),
            tried_at: watch::Sender::new(None),
            behavior: Mutex::default(),
            requested: Notify::new(),
            detection_allowed: CancellationToken::new(),
            shortfalls: AtomicU64::new(0),
            other_client_at: Mutex::default(),
            identified: watch::Sender::new(None),
            is_probing: AtomicBool::new(false),
            has_adapters: AtomicBool::new(false),
            bindings: Mutex::default(),
        });
        tokio::spawn(instance.replaced.clone().run_until_cancelled_owned(Arc::clone(&instance).identify()));
        instance
    }

    async fn identify(self: Arc<Self>) {
        if !self.detection_allowed.is_cancelled() && !self.server.embeds().await {
            self.detection_allowed.cancel();
        }
        self.detection_allowed.cancelled().await;
        let mut pause = PAUSES.0;
        let mut files = None;
        let identity = loop {
            let attempt = self.attempt(&mut files).await;
            self.is_probing.store(false, Ordering::Relaxed);
            self.end_detection();
            match attempt {
                Ok(identity) => break Arc::new(identity),
                // The engine's client has already warned that nothing is stored.
                Err(_) if !self.folder.exists() && self.behavior.lock().is_some() => return,
                Err(error) => {
                    self.shared.warnings.warn(NO_IDENTITY, &error);
                    self.identified.send_replace(Some(Err(Arc::new(error))));
                    tracing::debug!("{EXAMINED} {}", self.props.marker);
                }
            }
            tokio::time::sleep(pause).await;
            // An attempt would keep an idle engine from sleeping.
            self.requested.notified().await;
            pause = PAUSES.1.min(2 * pause);
        };
        if identity.geometry.is_unified() == Some(true) && self.props.slots > 1 {
            tracing::warn!(
                "the slots of the engine share one KV cache, so concurrent requests can empty each other's slots and lose hits. \
                 Start the engine with --parallel N"
            );
        }
        if self.props.build.ends_with("unknown") {
            tracing::info!(
                "the engine does not know its build, so only slot files and probe tell it from other such builds"
            );
        }
        self.identified.send_replace(Some(Ok(identity)));
        if let Some(tenant) = &self.shared.only_tenant
            && let Some(binding) = self.binding(tenant).await
        {
            binding.store(false).await;
        }
        tracing::debug!("{EXAMINED} {}", self.props.marker);
    }

    /// `files` keeps their first known state, which is the closest to what the engine has loaded.
    async fn attempt(&self, files: &mut Option<Weights>) -> Result<Identity> {
        let Self { server, folder, props, .. } = self;
        let args = &self.shared.args;
        let found = match files {
            Some(files) => Ok(files),
            None if args.weights_id.is_some() || !folder.exists() => Ok(files.insert(Weights::default())),
            None => Weights::find(&props.model_path).map(|found| files.insert(found)),
        };
        let scales = self.scales(None).await;
        let checked = found.and_then(|files| {
            files.check()?;
            check_engine(props, scales?.is_some()).map(|()| files.clone())
        });
        let admitted = |behavior: &Behavior| match (behavior.restore_error.as_deref(), &checked) {
            (Some(error), _) | (None, Err(error)) => Err(anyhow!("{error:#}")),
            (None, Ok(files)) => Ok(files),
        };
        let known = self.behavior.lock().clone().filter(|behavior| !behavior.may_improve);
        // An attempt that cannot succeed must not take slots from requests.
        known.as_deref().map(admitted).transpose()?;
        self.is_probing.store(true, Ordering::Relaxed);
        // No request starts meanwhile. The slot is the oldest, or of unused ones the engine's last choice, which keeps their order.
        let (first, mut others) =
            self.table.reserve(self.shared.only_tenant.as_deref().map_or(u128::MAX, owner_of)).await;
        let statuses = server.slots().await;
        others.sort_by_key(|slot| (statuses.get(slot.id).map(|status| status.task), slot.id));
        let mut slot = others.remove(0);
        slot.known.used_at = Some(Instant::now().into_std());

        let behavior = match known {
            Some(behavior) => behavior,
            None => {
                slot.disown();
                let behavior = Arc::new(Detector { server, folder, props, slot: &slot, others: &others }.run().await?);
                self.batch_tokens.store(behavior.batch_tokens.unwrap_or(BATCH_TOKENS), Ordering::Relaxed);
                let Behavior { swaps, checkpoints, window, .. } = *behavior;
                tracing::debug!(model = props.alias, ?swaps, ?checkpoints, ?window, "tried the engine's slots");
                Arc::clone(self.behavior.lock().insert(behavior))
            }
        };
        let files = admitted(&behavior)?;
        // The probe comes first, while requests still wait: in a batch with theirs, it could round differently.
        let mut probe = Probe::run(server, folder, &mut slot).await?;
        probe.add_late(server, folder, &mut slot, self.props.context).await?;
        slot.disown();
        server.erase(slot.id).await?;
        drop((slot, others, first));
        self.end_detection();
        let identity = Identity::new(args, props, files.clone(), probe, behavior).await?;
        identity.confirm(server).await?;
        Ok(identity)
    }

    fn end_detection(&self) {
        self.tried_at.send_modify(|at| _ = at.get_or_insert_with(Instant::now));
    }

    async fn tried_at(&self) -> Instant {
        self.tried_at.subscribe().wait_for(Option::is_some).await.ok().and_then(|at| *at).unwrap_or_else(Instant::now)
    }

    /// Waits for the trial, which needs only the engine. `None`: it has failed, which is logged.
    pub async fn behavior(&self) -> Option<Arc<Behavior>> {
        self.detection_allowed.cancel();
        self.requested.notify_waiters();
        self.replaced.run_until_cancelled(self.tried_at()).await;
        self.behavior.lock().clone()
    }

    /// Returns the number under which a request owns slots. Other scales of adapters count as another tenant.
    pub async fn owner(&self, tenant: &Tenant, adapters: Option<&Value>) -> Result<u128> {
        let scales = if self.has_adapters.load(Ordering::Relaxed) { self.scales(adapters).await? } else { None };
        let owner = owner_of(tenant);
        Ok(scales.map_or(owner, |scales| number_of(&[&owner.to_le_bytes(), &scales.to_le_bytes()])))
    }

    /// `None`: the engine has no adapters.
    async fn scales(&self, requested: Option<&Value>) -> Result<Option<u128>> {
        let adapters = self.server.adapters().await?;
        if adapters.is_empty() {
            return Ok(None);
        }
        self.has_adapters.store(true, Ordering::Relaxed);
        let scales = scales_of(&adapters, requested);
        if !self.folder.note_scales(&self.props.marker, scales).unwrap_or(false) {
            self.table.note_several_owners();
        }
        Ok(Some(scales))
    }

    /// Whether the engine may have prompts of another tenant.
    pub fn is_private(&self) -> bool {
        self.shared.only_tenant.is_none() || self.table.has_several_owners()
    }

    /// Whether the engine's prompt cache may have something that this prompt must not reuse unseen.
    pub fn must_prevent_swaps(&self, behavior: &Behavior, prompt: &[u32]) -> bool {
        self.is_private()
            || behavior.spoils_recalled_windows()
            || self.history.any(|it| it.spoiled_from.is_some_and(|from| from < common_length(&it.tokens, prompt)))
    }

    pub fn checkpoint_limits(&self, occupied_cells: OccupiedCells) -> CheckpointLimits {
        CheckpointLimits { batch: self.batch_tokens.load(Ordering::Relaxed), occupied_cells }
    }

    pub fn note_other_client(&self) {
        *self.other_client_at.lock() = Some(Instant::now());
        let cause =
            anyhow!("another client or gateway uses the engine's slots, which the gateway cannot read: see --slot-dir");
        self.shared.warnings.warn("tenants have no cache for a minute", &cause);
    }

    pub fn has_other_client(&self) -> bool {
        self.other_client_at.lock().is_some_and(|at| at.elapsed() < OTHER_CLIENT_PAUSE)
    }

    pub fn check_hit(&self, expected: usize, cached: usize) {
        if cached + SHORTFALL_TOKENS < expected {
            let count = self.shortfalls.fetch_add(1, Ordering::Relaxed) + 1;
            let cause = anyhow!("the engine has reused {cached} of {expected} tokens (case {count} since its start)");
            self.shared.warnings.warn("a reply has far fewer hits than expected", &cause);
        }
    }

    /// Whether requests must reserve their slots even without a cache. Otherwise steady traffic would displace every probe.
    pub fn is_probing(&self) -> bool {
        self.is_probing.load(Ordering::Relaxed)
    }

    /// Returns the identity if it is known by now.
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.identified.borrow().clone()?.ok()
    }

    /// `None`: the engine has no identity, which is logged.
    pub async fn binding(&self, tenant: &Arc<Tenant>) -> Option<Arc<Binding>> {
        if !self.folder.exists() {
            return None;
        }
        let mut identified = self.identified.subscribe();
        let tried_at = self.replaced.run_until_cancelled(self.tried_at()).await?;
        let _ = tokio::time::timeout_at(tried_at + MAX_IDENTITY_WAIT, identified.wait_for(Option::is_some)).await;
        let identity = match identified.borrow().clone() {
            Some(Ok(identity)) => identity,
            Some(Err(error)) => {
                self.shared.warnings.warn(NO_IDENTITY, &error);
                return None;
            }
            None => {
                self.shared.warnings.warn(NO_IDENTITY, &anyhow!("its weights and its probe are not known yet"));
                return None;
            }
        };
        let mut bindings = self.bindings.lock();
        if let Some(binding) = bindings.iter().find(|binding| Arc::ptr_eq(&binding.tenant, tenant)) {
            return Some(Arc::clone(binding));
        }
        let Shared { args, warnings, .. } = &*self.shared;
        let binding = Arc::new(Binding::new(Arc::clone(tenant), identity, args, Arc::clone(warnings)));
        bindings.push(Arc::clone(&binding));
        Some(binding)
    }

    /// Forgets the tenants whose tokens are gone, and tries again for those whose server has failed.
    pub fn refresh_bindings(&self) {
        let mut bindings = self.bindings.lock();
        bindings.retain(|binding| Arc::strong_count(&binding.tenant) > 1);
        bindings.iter().for_each(Binding::retry);
    }
}

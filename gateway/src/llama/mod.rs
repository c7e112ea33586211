//! A persistent cache for an unmodified llama-server, through its slot files (docs/engines/llama-cpp.md).
//!
//! llama-server runs each request in a *slot*, which keeps the KV cache of its last prompt until another prompt or a
//! restart replaces it. The engine offers no interface for connectors, but it can save a slot to a file and restore it.
//! The gateway therefore restores the longest stored prefix before a request, and stores the slot afterwards.
//!
//! The KV cache of full attention can be cut at any token. Sliding windows and recurrent layers instead have a *state*,
//! which is valid at one position only. A *checkpoint* is the engine's copy of an earlier state, and is *hidden* if
//! slot files do not show it.
//!
//! A request passes through `prompt`, `slot_selection`, `prepare` and `saver`:
//!
//! ```text
//! begin   tokenize ──> choose a slot and see what it has ──> look up ──> restore what is better ──> stop for states
//! end     the engine saves the slot ──> free the slot ──> put the new blocks ──> save the session
//! ```
//!
//! Every wait has a limit:
//!
//! | what | limit |
//! |---|---|
//! | a request's wait for the identity of a new engine | until 5 s after its probe. Weights are read once, without a cache meanwhile |
//! | a request's wait for KVKeep | 1 s for its namespace and 0.5 s for each lookup, of which none begins after 2 s. After a failure, requests do not wait until the server has answered again |
//! | a request's wait until an earlier one is stored | 1 s more than computing would take |
//! | saved files that wait for KVKeep | two more than the slots, beyond which a save waits 2 s and is then skipped |
//! | the wait for a slot that another gateway has locked | 30 s, and then the request runs without a cache |

mod adapters;
mod behavior;
mod detection;
mod format;
mod identity;
mod instance;
mod keys;
mod namespaces;
mod prepare;
mod prompt;
mod saver;
mod server;
mod sketch;
mod slot_content;
mod slot_dir;
mod slot_history;
mod slot_selection;
mod slot_table;
mod state_plan;
mod store;
mod usage;
mod weights;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use kvkeep_client::Call;
use parking_lot::Mutex;
use serde_json::{Map, Value};

use self::behavior::Swaps;
use self::instance::Instance;
use self::prepare::{ActiveRequest, Request, RequestProgress};
use self::prompt::Tokens;
use self::saver::Queue;
use self::server::{Props, Server};
use self::slot_content::Content;
use self::slot_dir::{Folder, Record, number_of};
use self::slot_selection::SlotSelector;
pub use self::usage::Usage;
use crate::args::LlamaArgs;
use crate::engine::Engine;
use crate::preload::load_from;
use crate::tenants::{Tenant, Tenants};
use crate::turn::Turn;
use crate::warnings::Warnings;

/// Time between two polls of the engine and of a failed KVKeep, so that the first request after their start finds everything ready.
const WATCH_EVERY: Duration = Duration::from_millis(250);
const POLLS_PER_SWEEP: usize = 120;
/// Longest wait for the saves that are running.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long and how often the gateway asks whether the engine has begun with a request.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(2);
const LAUNCH_POLL: Duration = Duration::from_millis(20);
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// What outlives a restart of the engine.
pub struct Shared {
    args: LlamaArgs,
    server: Server,
    folder: Folder,
    /// The tenant of all requests, if the gateway has no tokens.
    only_tenant: Option<Arc<Tenant>>,
    warnings: Arc<Warnings>,
    saves: Queue,
}

/// Returns the number under which a tenant owns slots.
fn owner_of(tenant: &Tenant) -> u128 {
    // Without tokens, the gateway's own credentials select the tenant.
    let config = tenant.client.config();
    let fields = match &tenant.name {
        Some(name) => [Some(name), None, None],
        None => [None, config.token.as_ref(), config.tenant.as_ref()],
    };
    number_of(&fields.map(|field| field.map_or(&[][..], String::as_bytes)))
}

pub struct Slots {
    shared: Arc<Shared>,
    /// The engine's process, or the last one of each model of a router.
    instances: Mutex<Vec<Arc<Instance>>>,
}

impl Slots {
    /// Without `--slot-dir`, this only keeps tenants apart.
    pub fn new(args: &LlamaArgs, engine: &Engine, tenants: &Tenants) -> Arc<Self> {
        let shared = Arc::new(Shared {
            folder: Folder::new(args.slot_dir.clone()),
            args: args.clone(),
            server: Server { engine: engine.clone(), model: None },
            only_tenant: (!tenants.need_tokens()).then(|| Arc::clone(tenants.own())),
            warnings: Arc::default(),
            saves: Queue::default(),
        });
        let slots = Arc::new(Self { shared, instances: Mutex::default() });
        if slots.has_folder() {
            tokio::spawn(Self::watch(Arc::downgrade(&slots)));
        }
        slots
    }

    pub fn has_folder(&self) -> bool {
        self.shared.folder.exists()
    }

    async fn watch(slots: Weak<Self>) {
        for poll in (0..POLLS_PER_SWEEP).cycle() {
            let Some(this) = slots.upgrade() else { return };
            if poll == 0 {
                let shared = Arc::clone(&this.shared);
                let sweep = move || {
                    if let Err(error) = shared.folder.sweep() {
                        shared.warnings.warn("cannot clean --slot-dir", &error.into());
                    }
                };
                let _ = tokio::task::spawn_blocking(sweep).await;
            }
            // An engine that is still starting is no reason for a warning. One that sleeps, and the models of a router, wait for a request.
            if let Ok(about) = this.shared.server.describe().await
                && about["is_sleeping"] != true
                && let Ok(props) = Props::of(&about)
            {
                this.instance_of(this.shared.server.clone(), props);
            }
            this.instances().iter().for_each(|instance| instance.refresh_bindings());
            drop(this);
            tokio::time::sleep(WATCH_EVERY).await;
        }
    }

    fn instances(&self) -> Vec<Arc<Instance>> {
        self.instances.lock().clone()
    }

    /// Asks the engine which process serves a request.
    async fn instance(&self, body: &Map<String, Value>) -> anyhow::Result<Arc<Instance>> {
        let about = self.shared.server.describe().await?;
        let mut server = self.shared.server.clone();
        if about["role"] != "router" {
            return Ok(self.instance_of(server, Props::of(&about)?));
        }
        server.model = Some(body.get("model").and_then(Value::as_str).context("it names no model")?.to_owned());
        self.wait_for_slot_saves().await;
        let props = server.load().await?;
        Ok(self.instance_of(server, props))
    }

    fn instance_of(&self, server: Server, props: Props) -> Arc<Instance> {
        let mut instances = self.instances.lock();
        if let Some(known) = instances.iter().find(|instance| instance.props == props) {
            return Arc::clone(known);
        }
        let is_replaced = |former: &mut Arc<Instance>| {
            server.model.is_none() || former.server.model.is_none() || former.props.alias == props.alias
        };
        instances.extract_if(.., is_replaced).for_each(|former| former.replaced.cancel());
        let instance = Instance::start(&self.shared, server, props);
        instances.push(Arc::clone(&instance));
        instance
    }

    /// Waits until no slot is about to be saved. A request without a slot could overwrite it, or make a router unload its model.
    pub async fn wait_for_slot_saves(&self) {
        for instance in self.instances() {
            instance.table.saves_written().await;
        }
    }

    /// Starts to load the blocks of a stored conversation into DRAM, also from other nodes and from the archive.
    pub fn preload(&self, tenant: &Arc<Tenant>, session: &str) {
        for instance in self.instances() {
            let tenant = Arc::clone(tenant);
            let session = session.to_owned();
            tokio::spawn(async move {
                let store = instance.binding(&tenant).await?.store(false).await?;
                let call = Call::default().within(PRELOAD_TIMEOUT);
                // A new conversation has no session yet, and the lookup of the request reports any other problem.
                load_from(&store.namespace().sessions(), &session, &call).await.ok()
            });
        }
    }

    /// Reserves a slot for a request, fills it, and names it in the body. `None`: the engine chooses the slot.
    pub async fn begin(&self, turn: &Turn, route: &str, body: &mut Map<String, Value>) -> Option<SlotTurn> {
        // Chunks that the engine moves to other positions are not the KV cache of their token ids.
        let chunk_size = body.insert("n_cache_reuse".to_owned(), 0.into());
        let requested_slot = body.remove("id_slot").and_then(|id| id.as_u64()).map(|id| id as usize);
        let instance = self.instance(body).await.inspect_err(|error| self.pass_uncached(body, error)).ok()?;
        // The engine does not say how it arranges the parts of such a prompt.
        let is_infill = route.ends_with("/infill");
        let tokens = match is_infill {
            true => Tokens::Whole(Vec::new()),
            false => prompt::tokens_of(&instance.server, body, route.ends_with("/chat/completions")).await,
        };
        let is_too_long = matches!(&tokens, Tokens::Whole(ids) if ids.len() >= instance.props.context);
        if is_too_long && !instance.detection_allowed.is_cancelled() {
            self.pass_uncached(body, &anyhow::anyhow!("its prompt exceeds the context"));
            return None;
        }
        let behavior = instance.behavior().await.unwrap_or_default();
        let owner = instance.owner(&turn.tenant, body.get("lora")).await;
        let owner = owner.inspect_err(|error| self.pass_uncached(body, error)).ok()?;
        let (prompt, opening, selection_prompt) = match tokens {
            // The engine refuses the request.
            _ if is_too_long => Default::default(),
            Tokens::Whole(ids) => (ids.clone(), Vec::new(), ids),
            // The engine could swap the slot between two prompts.
            Tokens::Common(ids) if behavior.swaps != Swaps::Never => (Vec::new(), Vec::new(), ids),
            Tokens::Opening(ids) | Tokens::Common(ids) => (Vec::new(), ids.clone(), ids),
        };
        let mut binding = instance.binding(&turn.tenant).await.filter(|_| !prompt.is_empty());
        let needs_server = turn.session.as_ref().is_some_and(|session| session.needs_server);
        if let Some(bound) = &binding
            && bound.store(needs_server).await.is_none()
        {
            binding = None;
        }
        let may_go_wrong = behavior.cuts_blindly() || (behavior.window.is_some() && !prompt.is_empty());
        if binding.is_none() && !instance.is_private() && !may_go_wrong && !instance.is_probing() {
            if is_infill {
                // Editors get most of their hits from moved chunks.
                instance.may_have_moved_chunks.store(true, Ordering::Relaxed);
                body.remove("n_cache_reuse");
                body.extend(chunk_size.map(|size| ("n_cache_reuse".to_owned(), size)));
                body.extend(requested_slot.map(|id| ("id_slot".to_owned(), id.into())));
            }
            self.wait_for_slot_saves().await;
            return None;
        }
        let declines_cache = body.get("cache_prompt") == Some(&false.into());
        let (first, slot) = SlotSelector {
            instance: &instance,
            behavior: &behavior,
            owner,
            prompt: &selection_prompt,
            declines_cache,
            requested_slot,
        }
        .take()
        .await;
        body.insert("id_slot".to_owned(), slot.id.into());
        // In a unified KV cache, the next request would empty this slot unless the engine has begun with it.
        let launch = (behavior.unified_slots > 1).then_some((first, instance.server.clone(), slot.id));
        let sizes_shifts = body.contains_key("n_discard");
        let request = Request { instance, behavior, binding, turn: turn.clone(), prompt, opening, sizes_shifts };
        let mut running = SlotTurn { active: None, launch: None };
        let active = running.active.insert(ActiveRequest::new(request, slot));
        let reuses = active.prepare(body).await;
        if let Some((first, server, id)) = launch.filter(|_| active.reuse.most > 0) {
            let launched = tokio::time::timeout(LAUNCH_TIMEOUT, async move {
                let _first = first;
                loop {
                    tokio::time::sleep(LAUNCH_POLL).await;
                    if server.slots().await.get(id).is_none_or(|slot| slot.is_busy) {
                        break;
                    }
                }
            });
            running.launch = Some(tokio::spawn(launched).abort_handle());
        }
        body.insert("cache_prompt".to_owned(), reuses.into());
        Some(running)
    }

    /// Keeps the tenants apart while the engine does not say which slots it has.
    fn pass_uncached(&self, body: &mut Map<String, Value>, cause: &anyhow::Error) {
        self.shared.warnings.warn("a request goes to the engine without a cache", cause);
        if self.shared.only_tenant.is_none() {
            body.extend([("id_slot".to_owned(), 0.into()), ("cache_prompt".to_owned(), false.into())]);
            let _ = self.shared.folder.lock_file(0).and_then(|file| file.write(Record::new(None, &Content::default())));
        }
    }

    /// Waits for the saves of the requests that have ended.
    pub async fn settle(&self, extra_time: Duration) {
        let timeout = SETTLE_TIMEOUT.saturating_add(extra_time);
        if tokio::time::timeout(timeout, self.shared.saves.enter().wait()).await.is_err() {
            tracing::warn!("the KV cache of the last requests was not saved within {timeout:.0?}");
        }
    }
}

/// A request that has a slot. Dropping it saves what the engine has computed.
pub struct SlotTurn {
    active: Option<ActiveRequest>,
    /// Holds the next request back.
    launch: Option<tokio::task::AbortHandle>,
}

impl SlotTurn {
    pub fn usage(&mut self) -> Option<&mut Usage> {
        self.active.as_mut().map(|active| &mut active.usage)
    }

    /// The engine has sent its last token.
    pub fn end(mut self, due_in: Option<Duration>) {
        let Some(active) = &mut self.active else { return };
        active.progress = RequestProgress::Finished(due_in);
        if let Some(cached) = active.usage.cached.filter(|_| active.request.behavior.files.is_some()) {
            active.request.instance.check_hit(active.reuse.least, cached);
        }
    }
}

impl Drop for SlotTurn {
    fn drop(&mut self) {
        let (Some(mut active), Ok(runtime)) = (self.active.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        active.slot.set_saving(true);
        self.launch.iter().for_each(tokio::task::AbortHandle::abort);
        let ticket = active.request.instance.shared.saves.enter();
        runtime.spawn(async move { active.save(ticket).await });
    }
}

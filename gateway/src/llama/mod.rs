//! A persistent cache for an unmodified llama-server, through its slot files (docs/engines/llama-cpp.md).
//!
//! ```text
//! begin   tokenize ──> reserve a slot ──> look up ──> write a slot file ──> the engine restores it
//! end     the engine saves the slot ──> free the slot ──> put the new blocks ──> save the session
//! ```

mod args;
mod folder;
mod format;
mod identity;
mod instance;
mod keys;
mod namespaces;
mod prompt;
mod request;
mod saver;
mod separation;
mod server;
mod sketch;
mod store;
mod table;
mod warnings;
mod weights;

use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use kvkeep_client::{Call, SessionHint};
use parking_lot::Mutex;
use serde_json::{Map, Value};

pub use self::args::LlamaArgs;
use self::folder::{Folder, Record};
use self::instance::Instance;
use self::request::{Occasion, Request};
use self::saver::Queue;
use self::server::Server;
use self::table::{Content, Reservation, Wish};
use self::warnings::Warnings;
use self::weights::digest_of;
use crate::engine::Engine;
use crate::preload::load_from;
use crate::tenants::{Tenant, Tenants};
use crate::turn::Turn;

/// Time between two looks at the engine and at a failed KVKeep, so that the first request after their start finds everything ready.
const WATCH_EVERY: Duration = Duration::from_millis(250);
const LOOKS_PER_SWEEP: usize = 120;
/// Longest wait for the saves that are running.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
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
    let digest = digest_of(&fields.map(|field| field.map_or(&[][..], String::as_bytes)));
    u128::from_str_radix(&digest, 16).unwrap_or_default()
}

pub struct Slots {
    shared: Arc<Shared>,
    instance: Mutex<Option<Arc<Instance>>>,
}

impl Slots {
    /// `None`: the gateway has no `--slot-dir`.
    pub fn new(args: &LlamaArgs, engine: &Engine, tenants: &Tenants) -> Option<Arc<Self>> {
        let shared = Arc::new(Shared {
            folder: Folder(args.slot_dir.clone()?),
            args: args.clone(),
            server: Server(engine.clone()),
            only_tenant: (!tenants.need_tokens()).then(|| Arc::clone(tenants.own())),
            warnings: Arc::default(),
            saves: Queue::default(),
        });
        let slots = Arc::new(Self { shared, instance: Mutex::default() });
        tokio::spawn(Self::watch(Arc::downgrade(&slots)));
        Some(slots)
    }

    async fn watch(slots: Weak<Self>) {
        for look in (0..LOOKS_PER_SWEEP).cycle() {
            let Some(this) = slots.upgrade() else { return };
            if look == 0 {
                let shared = Arc::clone(&this.shared);
                let sweep = move || {
                    if let Err(error) = shared.folder.sweep().with_context(|| shared.folder.0.display().to_string()) {
                        shared.warnings.warn("cannot clean --slot-dir", &error);
                    }
                };
                let _ = tokio::task::spawn_blocking(sweep).await;
            }
            // An engine that is still starting is no reason for a warning.
            if let Ok(instance) = this.instance().await {
                instance.tend_bindings();
            }
            drop(this);
            tokio::time::sleep(WATCH_EVERY).await;
        }
    }

    /// Asks the engine which process it is.
    async fn instance(&self) -> anyhow::Result<Arc<Instance>> {
        let props = self.shared.server.props().await?;
        let mut current = self.instance.lock();
        if let Some(former) = current.take_if(|instance| instance.props != props) {
            former.replaced.cancel();
        }
        Ok(Arc::clone(current.get_or_insert_with(|| Instance::start(&self.shared, props))))
    }

    /// Starts to load the blocks of a stored conversation into DRAM, also from other nodes and from the archive.
    pub fn preload(&self, turn: &Turn) {
        let session = turn.session.clone().filter(|session| session.is_stored);
        let Some((session, instance)) = session.zip(self.instance.lock().clone()) else { return };
        let tenant = Arc::clone(&turn.tenant);
        tokio::spawn(async move {
            let store = instance.binding(&tenant).await?.store(false).await?;
            let call = Call::default().within(PRELOAD_TIMEOUT);
            // A new conversation has no session yet, and the lookup of the request reports any other problem.
            load_from(&store.namespace.sessions(), &session.id, &call).await.ok()
        });
    }

    /// Reserves a slot for a request, fills it, and names it in the body.
    pub async fn begin(&self, turn: &Turn, route: &str, body: &mut Map<String, Value>) -> Option<SlotTurn> {
        let shared = &self.shared;
        // Chunks that the engine moves to other positions are not the KV cache of their token ids.
        body.insert("n_cache_reuse".to_owned(), 0.into());
        body.remove("id_slot");
        let is_chat = route.ends_with("/chat/completions");
        let (instance, prompt) = tokio::join!(self.instance(), prompt::tokens_of(&shared.server, body, is_chat));
        let instance = instance.inspect_err(|error| self.pass_blindly(body, error)).ok()?;
        let is_too_long = prompt.len() >= instance.props.context;
        let mut binding = instance.binding(&turn.tenant).await;
        let is_stored = turn.session.as_ref().is_some_and(|session| session.is_stored);
        if let Some(bound) = &binding
            && bound.store(is_stored).await.is_none()
        {
            binding = None;
        }
        if binding.is_none() && shared.only_tenant.is_some() && !instance.is_probing() {
            // The engine uses its own cache in RAM only if it chooses the slot.
            instance.table.forget();
            return None;
        }
        let is_unified = instance.identity().is_some_and(|identity| identity.geometry.is_unified() != Some(false));
        let mut slot =
            instance.table.reserve(&Wish { owner: owner_of(&turn.tenant), prompt: &prompt, is_unified }).await;
        body.insert("id_slot".to_owned(), slot.id.into());
        if is_too_long {
            // The engine refuses the request, but may first fill the slot from its prompt cache.
            if shared.only_tenant.is_none() {
                slot.disown();
            }
            body.insert("cache_prompt".to_owned(), false.into());
            return Some(SlotTurn { slot: Some(slot), request: None, occasion: Occasion::Unfinished });
        }
        if slot.is_new() && shared.only_tenant.is_some() {
            slot.claim(Content::default());
        }
        let binding = binding.filter(|_| !prompt.is_empty());
        let request =
            Request { shared: Arc::clone(shared), instance, binding, turn: turn.clone(), prompt: prompt.into() };
        let request = Arc::new(request);
        if shared.only_tenant.is_none() {
            request.avoid_prompt_cache(&mut slot).await;
        }
        if body.get("cache_prompt") != Some(&Value::Bool(false)) && request.fill(&mut slot, body).await {
            body.insert("cache_prompt".to_owned(), true.into());
        }
        if slot.is_own() {
            slot.claim(request.content());
        } else {
            // The slot becomes the tenant's only when the engine has answered, because a refused request leaves it as it is.
            slot.disown();
            body.insert("cache_prompt".to_owned(), false.into());
        }
        Some(SlotTurn { slot: Some(slot), request: Some(request), occasion: Occasion::Unfinished })
    }

    /// Keeps the tenants apart while the engine does not say which slots it has.
    fn pass_blindly(&self, body: &mut Map<String, Value>, cause: &anyhow::Error) {
        self.shared.warnings.warn("a request goes to the engine without a cache", cause);
        if self.shared.only_tenant.is_none() {
            body.extend([("id_slot".to_owned(), 0.into()), ("cache_prompt".to_owned(), false.into())]);
            let _ = self.shared.folder.lock_file(0).and_then(|file| file.write(Record::new(None)));
        }
    }

    /// Waits for the saves of the requests that have ended.
    pub async fn settle(&self) {
        if tokio::time::timeout(SETTLE_TIMEOUT, self.shared.saves.enter().wait()).await.is_err() {
            tracing::warn!("the KV cache of the last requests was not saved within {SETTLE_TIMEOUT:?}");
        }
    }
}

/// A request that has a slot. Dropping it saves what the engine has computed.
pub struct SlotTurn {
    slot: Option<Reservation>,
    request: Option<Arc<Request>>,
    occasion: Occasion,
}

impl SlotTurn {
    /// The engine has sent its last token.
    pub fn end(mut self, hint: Option<SessionHint>, generated: Option<usize>) {
        self.occasion = Occasion::Finished { hint, generated };
        if let Some((slot, request)) = self.slot.as_mut().zip(self.request.as_ref()) {
            slot.claim(request.content());
        }
    }
}

impl Drop for SlotTurn {
    fn drop(&mut self) {
        let (Some(mut slot), Some(request)) = (self.slot.take(), self.request.take()) else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if slot.is_own() && request.binding.is_some() {
            slot.begin_saving();
            let (occasion, ticket) = (self.occasion, request.shared.saves.enter());
            runtime.spawn(async move { request.save(&mut slot, occasion, ticket).await });
        }
    }
}

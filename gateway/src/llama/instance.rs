//! One process of the engine, with everything that ends when it restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::identity::{Identity, Probe, check_engine};
use super::namespaces::Binding;
use super::server::Props;
use super::table::{Table, Wish};
use super::weights::Weights;
use super::{Shared, owner_of};
use crate::tenants::Tenant;

/// Requests wait for the identity until this long after the engine was first seen, since a restore usually saves more.
const IDENTITY_PATIENCE: Duration = Duration::from_secs(5);
/// Bounds of the pause after a failed attempt. It doubles, because an attempt can cost the content of a slot.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(60));
/// Saved files that may wait for KVKeep, beyond one for each slot.
const SPARE_FILES: usize = 2;
const NO_IDENTITY: &str = "the engine runs without a persistent cache";

/// `None` during the first attempt.
type Identified = Option<Result<Arc<Identity>, Arc<anyhow::Error>>>;

pub struct Instance {
    pub props: Props,
    pub table: Arc<Table>,
    pub files: Arc<Semaphore>,
    pub replaced: CancellationToken,
    shared: Arc<Shared>,
    seen_at: Instant,
    identified: watch::Sender<Identified>,
    is_probing: AtomicBool,
    bindings: Mutex<Vec<Arc<Binding>>>,
}

impl Instance {
    pub fn start(shared: &Arc<Shared>, props: Props) -> Arc<Self> {
        let instance = Arc::new(Self {
            table: Table::new(shared.folder.clone(), props.slots),
            files: Arc::new(Semaphore::new(props.slots + SPARE_FILES)),
            props,
            replaced: CancellationToken::new(),
            shared: Arc::clone(shared),
            seen_at: Instant::now(),
            identified: watch::Sender::new(None),
            is_probing: AtomicBool::new(false),
            bindings: Mutex::default(),
        });
        tokio::spawn(instance.replaced.clone().run_until_cancelled_owned(Arc::clone(&instance).identify()));
        instance
    }

    async fn identify(self: Arc<Self>) {
        let (mut pause, mut files) = (PAUSES.0, None);
        let identity = loop {
            let attempt = self.attempt(&mut files).await;
            self.is_probing.store(false, Ordering::Relaxed);
            match attempt {
                Ok(identity) => break Arc::new(identity),
                Err(error) => {
                    self.shared.warnings.warn(NO_IDENTITY, &error);
                    self.identified.send_replace(Some(Err(Arc::new(error))));
                }
            }
            tokio::time::sleep(pause).await;
            pause = PAUSES.1.min(2 * pause);
        };
        if identity.geometry.is_unified() == Some(true) && self.props.slots > 1 {
            tracing::warn!(
                "the slots of the engine share one KV cache, so concurrent requests can empty each other's slots and lose hits. \
                 Start the engine with --parallel N"
            );
        }
        self.identified.send_replace(Some(Ok(identity)));
        if let Some(tenant) = &self.shared.only_tenant
            && let Some(binding) = self.binding(tenant).await
        {
            binding.store(false).await;
        }
    }

    /// `files` keeps their first known state, which is the closest to what the engine has loaded.
    async fn attempt(&self, files: &mut Option<Weights>) -> Result<Identity> {
        let Shared { args, server, folder, only_tenant, .. } = &*self.shared;
        let files = match files {
            Some(files) => files,
            None if args.weights_id.is_some() => files.insert(Weights::default()),
            None => files.insert(Weights::find(&self.props.model_path)?),
        };
        files.check()?;
        check_engine(server, &self.props).await?;
        let owner = only_tenant.as_deref().map_or(u128::MAX, owner_of);
        self.is_probing.store(true, Ordering::Relaxed);
        let mut slot = self.table.reserve(&Wish { owner, prompt: &[], is_unified: false }).await;
        // The probe comes first, while requests still wait: in a batch with theirs, it could round differently.
        let probe = Probe::run(server, folder, &mut slot).await?;
        drop(slot);
        let identity = Identity::new(args, &self.props, files.clone(), probe).await?;
        identity.confirm(server).await?;
        Ok(identity)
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
        let mut identified = self.identified.subscribe();
        let _ = tokio::time::timeout_at(self.seen_at + IDENTITY_PATIENCE, identified.wait_for(Option::is_some)).await;
        let identity = match identified.borrow().clone() {
            Some(Ok(identity)) => identity,
            Some(Err(error)) => {
                self.shared.warnings.warn(NO_IDENTITY, &error);
                return None;
            }
            None => {
                self.shared.warnings.warn(NO_IDENTITY, &anyhow::anyhow!("its weights and its probe are not known yet"));
                return None;
            }
        };
        let mut bindings = self.bindings.lock();
        if let Some(binding) = bindings.iter().find(|binding| Arc::ptr_eq(&binding.tenant, tenant)) {
            return Some(Arc::clone(binding));
        }
        let Shared { args, warnings, .. } = &*self.shared;
        let binding = Arc::new(Binding::new(Arc::clone(tenant), identity, args.probe_tolerance, Arc::clone(warnings)));
        bindings.push(Arc::clone(&binding));
        Some(binding)
    }

    /// Forgets the tenants whose tokens are gone, and tries again for those whose server has failed.
    pub fn tend_bindings(&self) {
        let mut bindings = self.bindings.lock();
        bindings.retain(|binding| Arc::strong_count(&binding.tenant) > 1);
        bindings.iter().for_each(Binding::retry);
    }
}

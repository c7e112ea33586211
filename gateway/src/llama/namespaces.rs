//! Chooses a tenant's namespace for an identity, by the rules of the other connectors (docs/identity.md), and keeps it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::{Call, Namespace};
use kvkeep_core::{ErrorKind, KvLayout};
use parking_lot::Mutex;

use super::identity::Identity;
use super::store::{Store, layout_of};
use super::warnings::Warnings;
use super::weights::digest_of;
use crate::tenants::Tenant;

/// The weights id that `kvkeepctl namespace drop-blocks` leaves behind.
const RETIRED: &str = "retired";
/// The number changes with the probe's tokens and with the format of a sketch.
const PROBE_NOTE: &str = "llama.cpp probe 1";
/// Most namespaces for engines that differ only in their probes.
const MAX_VARIANTS: u8 = 8;
/// A choice needs two rounds, and one more for each gateway that takes the same name a moment earlier.
const MAX_ROUNDS: usize = 8;
/// A name has at most 256 bytes with its suffixes.
const MAX_STEM_BYTES: usize = 230;
/// Limit for all calls of one choice.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(5);
/// A request waits this long for a choice, which then continues in the background.
const PATIENCE: Duration = Duration::from_secs(1);
pub const NO_STORE: &str = "prompts are computed without KVKeep";

/// The namespace of one tenant for one identity.
pub struct Binding {
    pub tenant: Arc<Tenant>,
    identity: Arc<Identity>,
    tolerance: f64,
    warnings: Arc<Warnings>,
    store: Mutex<Option<Arc<Store>>>,
    choosing: Arc<tokio::sync::Mutex<()>>,
    /// Requests do not wait for a server that has failed. Attempts in the background find out when it is back.
    has_failed: AtomicBool,
}

impl Binding {
    pub fn new(tenant: Arc<Tenant>, identity: Arc<Identity>, tolerance: f64, warnings: Arc<Warnings>) -> Self {
        let (store, choosing, has_failed) = Default::default();
        Self { tenant, identity, tolerance, warnings, store, choosing, has_failed }
    }

    fn current(&self) -> Option<Arc<Store>> {
        self.store.lock().clone().filter(|store| store.is_current())
    }

    /// `server_answers`: the caller has just heard from the server, so a former failure says nothing.
    pub async fn store(self: &Arc<Self>, server_answers: bool) -> Option<Arc<Store>> {
        if self.current().is_none() && (server_answers || !self.has_failed.load(Ordering::Relaxed)) {
            self.start_choice();
            if tokio::time::timeout(PATIENCE, self.choosing.lock()).await.is_err() {
                self.fail(&anyhow::anyhow!("KVKeep has not answered within {PATIENCE:?}"));
            }
        }
        self.current()
    }

    pub fn retry(self: &Arc<Self>) {
        if self.has_failed.load(Ordering::Relaxed) {
            self.start_choice();
        }
    }

    /// Makes the next request choose again, since the namespace may have been removed or retired.
    pub fn doubt(&self) {
        self.store.lock().take();
    }

    pub fn fail(&self, cause: &anyhow::Error) {
        self.doubt();
        self.has_failed.store(true, Ordering::Relaxed);
        self.warnings.warn(NO_STORE, cause);
    }

    fn start_choice(self: &Arc<Self>) {
        let Ok(choosing) = Arc::clone(&self.choosing).try_lock_owned() else { return };
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let choice = tokio::time::timeout(CHOICE_TIMEOUT, this.choose()).await;
            match choice.with_context(|| format!("KVKeep has not answered within {CHOICE_TIMEOUT:?}")).flatten() {
                Ok(store) => {
                    *this.store.lock() = Some(Arc::new(store));
                    this.has_failed.store(false, Ordering::Relaxed);
                }
                Err(error) => this.fail(&error),
            }
            drop(choosing);
        });
    }

    /// The engine does not report all its settings, so another probe means another configuration, and not a fault.
    async fn choose(&self) -> Result<Store> {
        let Self { identity, tolerance, .. } = self;
        let (layout, sketch) = (layout_of(identity), identity.probe.encode());
        for variant in 0..MAX_VARIANTS {
            let configuration = digest_of(&[identity.configuration.as_bytes(), &[variant]]);
            let owner = format!("{configuration}:{}", identity.weights);
            let (name, namespace) = self.namespace_of(&layout, &configuration, &owner).await?;
            let stored = namespace.note(PROBE_NOTE, Some(&sketch), &Call::default()).await?;
            let distance = stored.map_or(0.0, |stored| identity.probe.distance(&stored));
            if distance <= *tolerance {
                let tenant = self.tenant.name.as_deref();
                tracing::info!(tenant, "the KV cache is in namespace {name}, whose probe differs by {distance:.4}");
                return Ok(Store::new(namespace, Arc::clone(identity), &owner));
            }
            let cause = anyhow::anyhow!(
                "its probe differs from that of namespace {name} by {distance:.3}, and the tolerance is {tolerance}. If its \
                 settings are the same and this is only rounding, raise --probe-tolerance"
            );
            self.warnings.warn("the engine gets a namespace of its own", &cause);
        }
        bail!("the probe matches none of {MAX_VARIANTS} namespaces: remove unused ones, or pass another --namespace")
    }

    async fn namespace_of(&self, layout: &KvLayout, configuration: &str, owner: &str) -> Result<(String, Namespace)> {
        let Identity { name, weights, .. } = &*self.identity;
        let fingerprint = layout.fingerprint().0;
        let suffix = digest_of(&[configuration.as_bytes(), &fingerprint]);
        let name = &name[..name.floor_char_boundary(MAX_STEM_BYTES)];
        let stem = format!("{name}@{}", &suffix[..12]);
        let names = [name.to_owned(), stem.clone(), format!("{stem}-{}", &weights[..12])];
        let (client, call) = (&self.tenant.client, Call::default());
        for _ in 0..MAX_ROUNDS {
            let mut existing = client.admin().namespaces(&call).await?;
            // An administrator sees those of all tenants.
            existing.retain(|listed| listed.tenant == client.hello().tenant && names.contains(&listed.name));
            let usable = || existing.iter().filter(|listed| listed.fingerprint[..] == fingerprint);
            let attempt = async {
                if let Some(own) = usable().find(|listed| listed.weights_id.split('+').next() == Some(owner)) {
                    let namespace = self.tenant.register(&own.name, layout, &own.weights_id).await?;
                    return Ok(namespace.weights_current.then(|| (own.name.clone(), namespace)));
                }
                for retired in usable().filter(|listed| listed.weights_id == RETIRED) {
                    let namespace = self.tenant.register(&retired.name, layout, RETIRED).await?;
                    if namespace.weights_current
                        && namespace.note("owner", Some(owner), &call).await?.as_deref() == Some(owner)
                    {
                        // The version keeps an archive from returning the dropped blocks of the same identity.
                        namespace.update_weights(&format!("{owner}+{}", retired.weights_version), &call).await?;
                        return Ok(None);
                    }
                }
                if let Some(free) = names.iter().find(|name| existing.iter().all(|listed| listed.name != **name)) {
                    self.tenant.register(free, layout, owner).await?;
                }
                Ok::<_, kvkeep_client::Error>(None)
            };
            match attempt.await {
                Ok(Some(chosen)) => return Ok(chosen),
                Ok(None) => {}
                Err(error) => match error.kind() {
                    Refused(ErrorKind::StaleWeights | ErrorKind::LayoutMismatch | ErrorKind::Conflict) => {}
                    _ => return Err(error.into()),
                },
            }
        }
        bail!("the namespaces {} belong to other engines: pass another --namespace", names.join(", "))
    }
}

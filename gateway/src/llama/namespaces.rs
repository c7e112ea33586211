//! Chooses the namespace in which a tenant stores an engine's KV cache (docs/concepts/identity.md).
//!
//! Engines may share blocks only if their identities match. Finding the matching namespace takes calls to KVKeep, so a
//! [`Binding`] keeps the result until a failure invalidates it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kvkeep_client::Call;
use kvkeep_client::identity::{Claim, MAX_STEM_BYTES, ProbeDistance};
use parking_lot::Mutex;

use super::identity::Identity;
use super::store::{Store, layout_of};
use super::weights::digest_of;
use crate::args::LlamaArgs;
use crate::tenants::Tenant;
use crate::warnings::Warnings;

/// Rounding moves the few tokens of a late probe up to twice as far as the short probe.
const LATE_FACTOR: f64 = 3.0;
/// Most namespaces for engines that differ only in their probes.
const MAX_VARIANTS: u8 = 8;
/// Limit for all calls of one choice.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(5);
/// A request waits as long for a choice as for so many lookups. The choice then continues in the background.
const MAX_WAIT_LOOKUPS: u32 = 2;
pub const NO_STORE: &str = "prompts are computed without KVKeep";

/// The namespace of one tenant for one identity.
pub struct Binding {
    pub tenant: Arc<Tenant>,
    identity: Arc<Identity>,
    tolerance: f64,
    lookup_timeout: Duration,
    warnings: Arc<Warnings>,
    store: Mutex<Option<Arc<Store>>>,
    choosing: Arc<tokio::sync::Mutex<()>>,
    /// Requests do not wait for a server that has failed. Attempts in the background find out when it is back.
    has_failed: AtomicBool,
}

impl Binding {
    pub fn new(tenant: Arc<Tenant>, identity: Arc<Identity>, args: &LlamaArgs, warnings: Arc<Warnings>) -> Self {
        Self {
            tenant,
            identity,
            tolerance: args.probe_tolerance,
            lookup_timeout: args.lookup_timeout,
            warnings,
            store: Mutex::default(),
            choosing: Arc::default(),
            has_failed: AtomicBool::default(),
        }
    }

    fn current(&self) -> Option<Arc<Store>> {
        self.store.lock().clone().filter(|store| store.is_current())
    }

    /// `server_answers`: the caller has just heard from the server, so a former failure says nothing.
    pub async fn store(self: &Arc<Self>, server_answers: bool) -> Option<Arc<Store>> {
        if self.current().is_none() && (server_answers || !self.has_failed.load(Ordering::Relaxed)) {
            self.start_choice();
            let max_wait = MAX_WAIT_LOOKUPS * self.lookup_timeout;
            if tokio::time::timeout(max_wait, self.choosing.lock()).await.is_err() {
                self.fail(&anyhow::anyhow!("KVKeep has not answered within {max_wait:?}"));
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
    pub fn invalidate(&self) {
        self.store.lock().take();
    }

    pub fn fail(&self, cause: &anyhow::Error) {
        self.invalidate();
        self.has_failed.store(true, Ordering::Relaxed);
        self.warnings.warn(NO_STORE, cause);
    }

    fn start_choice(self: &Arc<Self>) {
        let Ok(choosing) = Arc::clone(&self.choosing).try_lock_owned() else { return };
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let limit = CHOICE_TIMEOUT.max(MAX_WAIT_LOOKUPS * this.lookup_timeout);
            let choice = tokio::time::timeout(limit, this.choose()).await;
            match choice.with_context(|| format!("KVKeep has not answered within {limit:?}")).flatten() {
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
        let Self { tenant, identity, tolerance, .. } = self;
        let layout = layout_of(identity);
        let call = Call::default();
        let stem = &identity.name[..identity.name.floor_char_boundary(MAX_STEM_BYTES)];
        let mut mismatch = None;
        for variant in 0..MAX_VARIANTS {
            let configuration = digest_of(&[identity.configuration.as_bytes(), &[variant]]);
            let suffix = digest_of(&[configuration.as_bytes(), &layout.fingerprint().0]);
            let claim = Claim::new(stem, &layout, &configuration, &identity.weights, &suffix)?;
            let chosen = claim.choose(&tenant.client, &call).await?;
            let name = &chosen.name;
            let namespace = tenant.register(name, &layout, &chosen.weights_id).await?;
            ensure!(namespace.weights_current, "the blocks of namespace {name} have just been dropped");
            let results = identity.probe.compare(&namespace, *tolerance, LATE_FACTOR * tolerance, &call).await?;
            let Some(ProbeDistance { length, distance, tolerance, .. }) =
                results.iter().find(|each| each.is_mismatch())
            else {
                let early = results[0].distance;
                let late = results[1..].iter().map(|each| each.distance).reduce(f64::max);
                let late = late.map(|late| format!(", and within {late:.4} at late positions")).unwrap_or_default();
                let tenant = tenant.name.as_deref();
                if let Some(cause) = mismatch {
                    tracing::warn!(tenant, "the engine gets a namespace of its own: {cause}");
                }
                tracing::info!(
                    tenant,
                    "the KV cache is in namespace {name}, whose probe matches within {early:.4}{late}"
                );
                return Ok(Store::new(namespace, Arc::clone(identity), &chosen.owner, self.lookup_timeout));
            };
            let near = length.map(|length| format!(" near position {length}")).unwrap_or_default();
            mismatch.get_or_insert(format!(
                "its probe differs from that of namespace {name} by {distance:.3}{near}, and the tolerance is {tolerance:.3}. If its \
                 settings are the same and this is only rounding, raise --probe-tolerance"
            ));
        }
        bail!("the probe matches none of {MAX_VARIANTS} namespaces: remove unused ones, or pass another --namespace")
    }
}

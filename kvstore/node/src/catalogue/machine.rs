//! The state machine of raft group 0: the bytes of the commands and of the state of the catalogue.
//!
//! | key | value, after its version (1 to 3) |
//! |---|---|
//! | `h` | secret 16, number of the next namespace 4 |
//! | `n`, id 4 | the namespace, JSON |
//! | `t`, id 4 | name of the tenant; nothing, with version 3, if it was removed |
//! | `m`, id 8 | the node, JSON |
//! | `q`, id 4 | the quota of a tenant, JSON; missing if it has none |
//! | `r` | number of the last recovery 8; missing if there was none |
//!
//! Ids in keys are big-endian, the number in `h` is little-endian. A registration writes one namespace and `h`. A removal
//! deletes one namespace and does not change `h`, so its number is never used again. No command changes `r`: `kvkeepd recover`
//! writes it.
//!
//! A command is its version (1) and JSON. A change of the effect of a command needs a new version. A member that does not
//! support the version stops to apply commands. Otherwise its state could differ from that of the other members.
//!
//! Namespaces are numbered from a start that the secret determines. An assigned number that is missing belongs to a removed
//! namespace, whose blocks are deleted. A missing secret, a gap between tenants, a wrong fingerprint, a duplicate name or an
//! unassigned number is damage, with which the node does not start. A namespace from 0.1.0 keeps a value of version 2 until it
//! gets new weights, and release 0.2.0 cannot join its cluster meanwhile.

use std::sync::Arc;

use kvkeep_core::catalogue::{
    Catalogue, CatalogueCommand, CatalogueOutcome, CatalogueParts, MemberRecord, NamespaceRecord, WeightsAge,
};
use kvkeep_core::versions::FormatVersions;
use kvkeep_core::{
    DigestKey, Error, ErrorKind, Handle, MemberId, NamespaceId, Result, TenantId, TenantQuota, WeightsVersion,
};
use kvkeep_raft::{ApplyOutput, CommittedEntry, StateMachine, StateMachineError, StateWrites};
use parking_lot::RwLock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::catalogue::consensus::FirstState;
use kvkeep_store::namespaces::Views;

const COMMANDS: FormatVersions<u8> = FormatVersions { name: "catalogue command", oldest: 1, current: 1 };
const VALUES: FormatVersions<u8> = FormatVersions { name: "catalogue value", oldest: 1, current: 3 };
/// The version of all values that need no newer one, so that nodes of release 0.2.0 can read them.
const VALUE_VERSION: u8 = 1;

const HEAD_KEY: &[u8] = b"h";
const RECOVERY_KEY: &[u8] = b"r";
const NAMESPACE_TAG: u8 = b'n';
const TENANT_TAG: u8 = b't';
const MEMBER_TAG: u8 = b'm';
const QUOTA_TAG: u8 = b'q';
const HEAD_BYTES: usize = 20;

/// The state that the state machine shares with its readers.
pub struct SharedCatalogue {
    /// The applied state. Only the state machine changes it.
    pub catalogue: RwLock<Catalogue>,
    /// The nodes of the cluster, also removed ones.
    pub members: watch::Sender<Vec<MemberRecord>>,
    /// The quotas of all tenants.
    pub quotas: watch::Sender<Vec<TenantQuota>>,
    views: Arc<Views>,
}

impl SharedCatalogue {
    /// Makes an empty catalogue. The raft group loads its state when it is opened.
    pub fn new(views: Arc<Views>) -> Self {
        let catalogue = RwLock::new(Catalogue::new(DigestKey::from_bytes([0; 16])));
        Self { catalogue, members: watch::Sender::default(), quotas: watch::Sender::default(), views }
    }

    /// Whether a namespace was removed. One that this node has not heard of yet was not.
    pub fn is_removed(&self, namespace: NamespaceId) -> bool {
        let (catalogue, first) = (self.catalogue.read(), Handle { namespace, weights_version: WeightsVersion(1) });
        catalogue.weights_age(first) != WeightsAge::Ahead && catalogue.namespace(namespace).is_none()
    }
}

/// Applies the commands of group 0.
pub struct CatalogueMachine {
    shared: Arc<SharedCatalogue>,
    loading: Loading,
}

/// A state that is being loaded. It replaces the current one when it is complete.
#[derive(Default)]
struct Loading {
    head: Option<([u8; 16], u32)>,
    tenants: Vec<String>,
    namespaces: Vec<NamespaceRecord>,
    members: Vec<MemberRecord>,
    quotas: Vec<TenantQuota>,
    recovery: u64,
}

impl CatalogueMachine {
    /// Changes the catalogue and the views in `shared`.
    pub fn new(shared: Arc<SharedCatalogue>) -> Self {
        Self { shared, loading: Loading::default() }
    }
}

impl StateMachine for CatalogueMachine {
    fn clear(&mut self) {
        self.loading = Loading::default();
    }

    fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), StateMachineError> {
        let value = unversioned(value, VALUES).map_err(|why| refusal(&why, key))?;
        match key.split_first() {
            Some((_, [])) if key == HEAD_KEY => self.loading.head = Some(read_head(value)?),
            Some((_, [])) if key == RECOVERY_KEY => self.loading.recovery = read_recovery(value)?,
            Some((&NAMESPACE_TAG, id)) => {
                let namespace: NamespaceRecord = from_json(value).map_err(|e| refusal(&e, key))?;
                if namespace.id.0.to_be_bytes() != id {
                    return Err(refusal("another namespace", key));
                }
                self.loading.namespaces.push(namespace);
            }
            Some((&TENANT_TAG, id)) => {
                // Keys are loaded in their order, so a gap means that a tenant is lost.
                if (self.loading.tenants.len() as u32).to_be_bytes() != id {
                    return Err(refusal("not the next tenant", key));
                }
                let name = String::from_utf8(value.to_vec()).map_err(|_| refusal("no name", key))?;
                self.loading.tenants.push(name);
            }
            Some((&MEMBER_TAG, id)) => {
                let member: MemberRecord = from_json(value).map_err(|e| refusal(&e, key))?;
                if member.id.0.to_be_bytes() != id {
                    return Err(refusal("another node", key));
                }
                self.loading.members.push(member);
            }
            Some((&QUOTA_TAG, id)) => {
                let quota: TenantQuota = from_json(value).map_err(|e| refusal(&e, key))?;
                if quota.tenant.0.to_be_bytes() != id {
                    return Err(refusal("the quota of another tenant", key));
                }
                self.loading.quotas.push(quota);
            }
            _ => return Err(refusal("an unknown kind of key", key)),
        }
        Ok(())
    }

    fn loaded(&mut self) -> Result<(), StateMachineError> {
        let Loading { head, tenants, namespaces, members, quotas, recovery } = std::mem::take(&mut self.loading);
        let (secret, next_namespace) = head.ok_or_else(|| refusal("it is missing", HEAD_KEY))?;
        let secret = DigestKey::from_bytes(secret);
        let parts = CatalogueParts { secret, next_namespace, tenants, namespaces, members, quotas, recovery };
        let catalogue = Catalogue::from_parts(parts).map_err(|e| StateMachineError(e.to_string()))?;
        let mut served = self.shared.catalogue.write();
        self.shared.views.replace(catalogue.namespaces());
        self.shared.members.send_replace(catalogue.members().cloned().collect());
        self.shared.quotas.send_replace(catalogue.quotas().copied().collect());
        *served = catalogue;
        Ok(())
    }

    fn apply(
        &mut self,
        committed: CommittedEntry<'_>,
        writes: &mut StateWrites<'_>,
    ) -> Result<ApplyOutput, StateMachineError> {
        let command = decode_command(committed.command)?;
        // This is locked until the views are set, so that readers never see only one of the two changes.
        let mut catalogue = self.shared.catalogue.write();
        // The state may have changed since the command was proposed.
        let changes = matches!(catalogue.answer(&command), Ok(None));
        let outcome = catalogue.apply(command);
        if let (true, Ok(outcome)) = (changes, &outcome) {
            self.keep(&catalogue, outcome, writes);
        }
        Ok(Box::new(outcome))
    }
}

impl CatalogueMachine {
    /// Writes the changes of a command to the state on disk and to the views.
    fn keep(&self, catalogue: &Catalogue, outcome: &CatalogueOutcome, writes: &mut StateWrites<'_>) {
        match outcome {
            CatalogueOutcome::Tenant(id) => {
                if let Some(name) = catalogue.tenant_name(*id) {
                    writes.put(&tenant_key(*id), &tenant_value(name));
                }
            }
            CatalogueOutcome::RemovedTenant(id) => {
                writes.put(&tenant_key(*id), &tenant_value(""));
                for namespace in self.shared.views.all().iter().filter(|namespace| namespace.tenant == *id) {
                    self.keep(catalogue, &CatalogueOutcome::Removed(namespace.id), writes);
                }
                self.keep(catalogue, &CatalogueOutcome::Quota(*id), writes);
            }
            CatalogueOutcome::Registered(registered) => {
                writes.put(HEAD_KEY, &head(catalogue));
                self.keep_namespace(catalogue, registered.handle, writes);
            }
            CatalogueOutcome::Advanced(handle) => self.keep_namespace(catalogue, *handle, writes),
            CatalogueOutcome::Removed(id) => {
                writes.delete(&namespace_key(*id));
                self.shared.views.remove(*id);
            }
            // A new node can replace another one, so several records can change.
            CatalogueOutcome::Member(_) => {
                let before = self.shared.members.send_replace(catalogue.members().cloned().collect());
                for changed in catalogue.members().filter(|member| !before.contains(member)) {
                    writes.put(&member_key(changed.id), &to_json(VALUE_VERSION, changed));
                }
                for forgotten in before.iter().filter(|member| catalogue.member(member.id).is_none()) {
                    writes.delete(&member_key(forgotten.id));
                }
            }
            CatalogueOutcome::Quota(tenant) => {
                match catalogue.quota(*tenant) {
                    Some(quota) => writes.put(&quota_key(*tenant), &to_json(VALUE_VERSION, quota)),
                    None => writes.delete(&quota_key(*tenant)),
                }
                self.shared.quotas.send_replace(catalogue.quotas().copied().collect());
            }
        }
    }

    fn keep_namespace(&self, catalogue: &Catalogue, handle: Handle, writes: &mut StateWrites<'_>) {
        if let Some(namespace) = catalogue.namespace(handle.namespace) {
            writes.put(&namespace_key(namespace.id), &namespace_value(namespace));
            self.shared.views.set(namespace.clone());
        }
    }
}

/// Returns all keys and values of a catalogue.
pub fn first_state(catalogue: &Catalogue) -> FirstState {
    let CatalogueParts { tenants, namespaces, members, quotas, .. } = catalogue.parts();
    let tenants = (0u32..).zip(tenants);
    std::iter::once((HEAD_KEY.to_vec(), head(catalogue)))
        .chain(namespaces.iter().map(|n| (namespace_key(n.id), namespace_value(n))))
        .chain(members.iter().map(|m| (member_key(m.id), to_json(VALUE_VERSION, m))))
        .chain(quotas.iter().map(|q| (quota_key(q.tenant), to_json(VALUE_VERSION, q))))
        .chain(tenants.map(|(id, name)| (tenant_key(TenantId(id)), tenant_value(&name))))
        .collect()
}

/// Encodes a command for the log.
pub fn encode_command(command: &CatalogueCommand) -> Vec<u8> {
    to_json(COMMANDS.current, command)
}

fn decode_command(bytes: &[u8]) -> Result<CatalogueCommand, StateMachineError> {
    unversioned(bytes, COMMANDS).and_then(from_json).map_err(StateMachineError)
}

/// Release 0.2.0 would ignore `digests_of_0_1` and find no block. Version 2 makes it refuse the catalogue instead.
fn namespace_value(namespace: &NamespaceRecord) -> Vec<u8> {
    to_json(if namespace.digests_of_0_1 { 2 } else { VALUE_VERSION }, namespace)
}

/// Releases up to 0.5 would count a removed tenant towards the limit. Version 3 makes them refuse the catalogue instead.
fn tenant_value(name: &str) -> Vec<u8> {
    tagged(if name.is_empty() { 3 } else { VALUE_VERSION }, name.as_bytes())
}

fn head(catalogue: &Catalogue) -> Vec<u8> {
    let mut value = Vec::with_capacity(HEAD_BYTES);
    value.extend_from_slice(&catalogue.digest_key().to_bytes());
    value.extend_from_slice(&catalogue.next_namespace().to_le_bytes());
    tagged(VALUE_VERSION, &value)
}

fn read_head(value: &[u8]) -> Result<([u8; 16], u32), StateMachineError> {
    let (secret, next) = value.split_first_chunk::<16>().ok_or_else(|| refusal("no secret", HEAD_KEY))?;
    let next = next.try_into().map_err(|_| refusal("no number of the next namespace", HEAD_KEY))?;
    Ok((*secret, u32::from_le_bytes(next)))
}

fn read_recovery(value: &[u8]) -> Result<u64, StateMachineError> {
    let number = value.try_into().map_err(|_| refusal("no number of 8 bytes", RECOVERY_KEY))?;
    Ok(u64::from_le_bytes(number))
}

/// Returns the key and the value that mark a recovery.
pub fn recovery_mark(number: u64) -> (Vec<u8>, Vec<u8>) {
    (RECOVERY_KEY.to_vec(), tagged(VALUE_VERSION, &number.to_le_bytes()))
}

/// Reads the secret and the number of the last recovery without the other values of a catalogue. `read` returns the value of a
/// key. `None`: there is no catalogue yet.
pub fn read_identity(read: impl Fn(&[u8]) -> Result<Option<Vec<u8>>>) -> Result<Option<(DigestKey, u64)>> {
    let damaged =
        |why: StateMachineError| Error::new(ErrorKind::Corrupt, "cannot read the catalogue").with("cause", why.0);
    let value = |key: &[u8]| match read(key)? {
        Some(value) => match value.split_first() {
            Some((&version, value)) => VALUES.check(version).map(|()| Some(value.to_vec())),
            None => Err(damaged(refusal("an empty value", key))),
        },
        None => Ok(None),
    };
    let Some(head) = value(HEAD_KEY)? else { return Ok(None) };
    let recovery = value(RECOVERY_KEY)?.map_or(Ok(0), |value| read_recovery(&value)).map_err(damaged)?;
    Ok(Some((DigestKey::from_bytes(read_head(&head).map_err(damaged)?.0), recovery)))
}

/// Returns the node in a value of the catalogue.
pub fn read_member(value: &[u8]) -> Option<MemberRecord> {
    from_json(unversioned(value, VALUES).ok()?).ok()
}

fn namespace_key(id: NamespaceId) -> Vec<u8> {
    tagged(NAMESPACE_TAG, &id.0.to_be_bytes())
}

fn tenant_key(id: TenantId) -> Vec<u8> {
    tagged(TENANT_TAG, &id.0.to_be_bytes())
}

fn quota_key(id: TenantId) -> Vec<u8> {
    tagged(QUOTA_TAG, &id.0.to_be_bytes())
}

/// Returns the key of a node.
pub fn member_key(id: MemberId) -> Vec<u8> {
    tagged(MEMBER_TAG, &id.0.to_be_bytes())
}

/// Puts the kind of a key, or the version of a value, before it.
fn tagged(tag: u8, value: &[u8]) -> Vec<u8> {
    let mut whole = Vec::with_capacity(1 + value.len());
    whole.push(tag);
    whole.extend_from_slice(value);
    whole
}

fn unversioned(value: &[u8], versions: FormatVersions<u8>) -> Result<&[u8], String> {
    let (&version, value) = value.split_first().ok_or("an empty value")?;
    versions.check(version).map(|()| value).map_err(|e| e.to_string())
}

fn to_json(version: u8, value: &impl Serialize) -> Vec<u8> {
    let mut whole = vec![version];
    serde_json::to_writer(&mut whole, value).expect("numbers, strings and lists always become JSON");
    whole
}

fn from_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    serde_json::from_slice(json).map_err(|e| e.to_string())
}

fn refusal(why: &str, key: &[u8]) -> StateMachineError {
    StateMachineError(format!("the catalogue cannot be read at the key {}: {why}", key.escape_ascii()))
}

//! Metadata of a cluster besides blocks: the secret of its digests, its members, its tenants, its namespaces and their
//! weights.
//!
//! The catalogue is deterministic: the same commands in the same order give the same catalogue on every member of raft
//! group 0. It reads no clock and draws no random number; the caller passes the secret. Its users
//! store it: [`Catalogue::parts`] returns all of its data, and [`Catalogue::from_parts`] builds it again.

mod members;
mod quotas;
mod tenants;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::directory::TenantQuota;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{DigestKey, Handle, KeyDomain, MemberId, NamespaceId, TenantId, WeightsVersion};
use crate::layout::{Fingerprint, KvLayout, MAX_TEXT_BYTES};

/// Most tenants of one store.
pub const MAX_TENANTS: usize = 1024;
/// Most namespaces of one tenant.
pub const MAX_NAMESPACES_PER_TENANT: usize = 1024;
/// Most members of one cluster, without those that were removed.
pub const MAX_MEMBERS: usize = 64;
/// The name of all nodes without the setting `node_name`.
pub const DEFAULT_NODE_NAME: &str = "node-0";
/// Name of tenant 0, which every store has.
pub const DEFAULT_TENANT: &str = "default";
/// A number that no tenant ever gets, so that a client with it owns nothing and can create nothing.
pub const NO_TENANT: TenantId = TenantId(u32::MAX);
/// The [version](CatalogueCommand::VERSION) of [`CatalogueCommand::RemoveTenant`].
pub const REMOVE_TENANT_VERSION: u32 = 8;

/// A registered (tenant, layout, name) and the current version of its weights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRecord {
    /// Its number, which is never reused.
    pub id: NamespaceId,
    /// The tenant that owns it.
    pub tenant: TenantId,
    /// The name of this tenant. Empty in namespaces that are older than this field.
    #[serde(default)]
    pub tenant_name: String,
    /// Unique within its tenant.
    pub name: String,
    /// The layout of its KV cache.
    pub layout: KvLayout,
    /// Fingerprint of `layout`.
    pub fingerprint: Fingerprint,
    /// The current weights version.
    pub weights_version: WeightsVersion,
    /// Digest of the current weights and adapters, from the engine.
    pub weights_id: String,
    /// Its digests are [shortened](crate::Digest::shortened). False if a node was too old for this when it was registered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub short_digests: bool,
    /// Its keys have the domain of release 0.1.0, which has registered it. New weights end this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub digests_of_0_1: bool,
}

impl NamespaceRecord {
    /// The handle that clients with the current weights use.
    pub fn handle(&self) -> Handle {
        Handle { namespace: self.id, weights_version: self.weights_version }
    }

    /// Compares a weights version with the current one.
    pub fn weights_age(&self, weights_version: WeightsVersion) -> WeightsAge {
        match weights_version.cmp(&self.weights_version) {
            Ordering::Less => WeightsAge::Old,
            Ordering::Equal => WeightsAge::Current,
            Ordering::Greater => WeightsAge::Ahead,
        }
    }

    /// The domain of the keys that clients of a tenant use here. A node that starts with an older backup of its catalogue
    /// assigns numbers again, while blocks with these numbers are still on its disk. Therefore the domain depends on what
    /// the numbers stand for (tenant, namespace and weights), and such old blocks are never found.
    pub fn key_domain(&self, secret: DigestKey, tenant: TenantId) -> KeyDomain {
        if self.digests_of_0_1 {
            return crate::release_0_1::key_domain(tenant);
        }
        let fields =
            [&tenant.0.to_le_bytes()[..], self.name.as_bytes(), &self.fingerprint.0, self.weights_id.as_bytes()];
        let tenant_name = Some(self.tenant_name.as_bytes()).filter(|name| !name.is_empty());
        secret.domain(fields.into_iter().chain(tenant_name))
    }
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// Its number, which is never reused.
    pub id: MemberId,
    /// The random number with which the node joined. 0 for the first node.
    pub join_number: u64,
    /// The setting `node_name`.
    pub name: String,
    /// Host and port at which the other nodes reach it.
    pub address: String,
    /// The node was removed. The others refuse it until it is restored.
    pub removed: bool,
    /// Other nodes take over the durable blocks of its sessions, so that it can be removed.
    pub draining: bool,
}

/// A weights version compared with that of a copy of the catalogue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightsAge {
    /// Both are the same.
    Current,
    /// The namespace has newer weights, or was removed. Blocks of the old weights are useless.
    Old,
    /// The catalogue has never had this version. It is an older copy, or belongs to another store, so nothing follows for
    /// the blocks.
    Ahead,
}

/// A change of a catalogue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum CatalogueCommand {
    /// Creates the tenant if it does not exist.
    EnsureTenant {
        /// 1 to 256 bytes.
        name: String,
    },
    /// Creates the namespace if it does not exist with the same layout.
    RegisterNamespace {
        /// The tenant that owns it.
        tenant: TenantId,
        /// 1 to 256 bytes.
        name: String,
        /// The layout of its KV cache.
        layout: KvLayout,
        /// Id of the caller's weights, 1 to 256 bytes.
        weights_id: String,
        /// See [`NamespaceRecord::short_digests`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        short_digests: bool,
    },
    /// Changes the weights. From now on, handles of older weights get misses.
    UpdateWeights {
        /// The tenant of the caller.
        tenant: TenantId,
        /// The handle that the caller assumes to be current (compare-and-set).
        from: Handle,
        /// Id of the new weights, 1 to 256 bytes.
        weights_id: String,
    },
    /// Removes a namespace. Its name can be used again, its number cannot.
    RemoveNamespace {
        /// The tenant that owns it.
        tenant: TenantId,
        /// Its number.
        namespace: NamespaceId,
    },
    /// Adds a node. The same join number always gets the same id, so a node can repeat its request.
    AddMember {
        /// A random number of the node that joins, not 0.
        join_number: u64,
        /// 1 to 256 bytes.
        name: String,
        /// Host and port for the other nodes, 1 to 256 bytes.
        address: String,
    },
    /// Changes the name and the address of a node.
    UpdateMember {
        /// The node.
        member: MemberId,
        /// 1 to 256 bytes.
        name: String,
        /// Host and port for the other nodes, 1 to 256 bytes.
        address: String,
    },
    /// Removes a node.
    RemoveMember {
        /// The node.
        member: MemberId,
    },
    /// Removes a node, unless one that must make up for it was removed first.
    RemoveSpareMember {
        /// The node.
        member: MemberId,
        /// The nodes on whose votes and copies the decision relies.
        needed: Vec<MemberId>,
    },
    /// Undoes the removal of a node, and ends its drain.
    RestoreMember {
        /// The node.
        member: MemberId,
    },
    /// As [`Self::AddMember`], in the place of a node that is forgotten.
    ReplaceMember {
        /// The node that is gone.
        old: MemberId,
        /// A random number of the node that joins, not 0.
        join_number: u64,
        /// 1 to 256 bytes.
        name: String,
        /// Host and port for the other nodes, 1 to 256 bytes.
        address: String,
    },
    /// Begins or ends the drain of a node.
    DrainMember {
        /// The node.
        member: MemberId,
        /// Whether it is to be drained.
        draining: bool,
    },
    /// Sets the quota of a tenant, or removes it.
    SetQuota(TenantQuota),
    /// Removes a tenant with its quota and the server's own namespaces, after those of its clients. Its name can be used again, its
    /// number cannot.
    RemoveTenant {
        /// Its number.
        tenant: TenantId,
    },
}

impl CatalogueCommand {
    /// Version of the list of commands that this program can apply. 1: with `SetQuota`. 2: with short digests and
    /// `near_row_values`. 3: with `SessionCommand::Replace`. 4: with idle sessions. 5: with an owner of the archive, its marks and
    /// its objects of version 2. 6: with `RemoveSpareMember`, `RestoreMember` and `ReplaceMember`. 7: with implicit sessions. 8: with
    /// edits, redating, conditions and `RemoveTenant`. A node that receives an unknown command stops to apply commands. So a new command is
    /// refused until all nodes have its version.
    pub const VERSION: u32 = 8;
}

/// Result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogueOutcome {
    /// Result of [`CatalogueCommand::EnsureTenant`].
    Tenant(TenantId),
    /// Result of [`CatalogueCommand::RegisterNamespace`].
    Registered(RegisteredNamespace),
    /// Result of [`CatalogueCommand::UpdateWeights`]: the current handle.
    Advanced(Handle),
    /// Result of [`CatalogueCommand::RemoveNamespace`]: its number.
    Removed(NamespaceId),
    /// Result of the commands for members: the number of the node.
    Member(MemberId),
    /// Result of [`CatalogueCommand::SetQuota`]: the tenant.
    Quota(TenantId),
    /// Result of [`CatalogueCommand::RemoveTenant`]: its number.
    RemovedTenant(TenantId),
}

/// Result of a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisteredNamespace {
    /// The handle with the current weights version.
    pub handle: Handle,
    /// The namespace is new.
    pub created: bool,
    /// The caller computes with the current weights. If not, update the weights or use another namespace.
    pub weights_current: bool,
}

/// All data of a catalogue, in the form in which it is stored. [`Catalogue::from_parts`] checks it.
#[derive(Clone, Debug)]
pub struct CatalogueParts {
    /// Secret key of the digests.
    pub secret: DigestKey,
    /// The number of the next namespace.
    pub next_namespace: u32,
    /// Names of tenants; index = tenant id. That of a removed tenant is empty.
    pub tenants: Vec<String>,
    /// All namespaces, in any order.
    pub namespaces: Vec<NamespaceRecord>,
    /// All nodes, also removed ones, in any order. Empty until the first node has an address for others.
    pub members: Vec<MemberRecord>,
    /// Quotas of tenants, in any order.
    pub quotas: Vec<TenantQuota>,
    /// A random number of the last recovery from a lost majority. 0: there was none.
    pub recovery: u64,
}

fn corrupt(why: &'static str) -> Error {
    Error::new(ErrorKind::Corrupt, "the stored catalogue is damaged").with("why", why)
}

/// Tenants, namespaces and the digest secret of one store.
#[derive(Clone, Debug)]
pub struct Catalogue {
    secret: DigestKey,
    /// Index = tenant id. The name of a removed tenant is empty.
    tenants: Vec<String>,
    tenant_ids: BTreeMap<String, TenantId>,
    namespaces: BTreeMap<NamespaceId, NamespaceRecord>,
    by_name: BTreeMap<(TenantId, String), NamespaceId>,
    next_namespace: u32,
    members: BTreeMap<MemberId, MemberRecord>,
    quotas: BTreeMap<TenantId, TenantQuota>,
    recovery: u64,
}

impl Catalogue {
    /// An empty catalogue with the `default` tenant. `secret` is drawn once per store.
    ///
    /// The first namespace number depends on the secret. So if a client keeps its handle while its server is replaced or
    /// starts with an empty data folder, the handle refers to a namespace that does not exist, not to one of another client.
    pub fn new(secret: DigestKey) -> Self {
        Self {
            secret,
            tenants: vec![DEFAULT_TENANT.to_string()],
            tenant_ids: [(DEFAULT_TENANT.to_string(), TenantId(0))].into(),
            namespaces: BTreeMap::new(),
            by_name: BTreeMap::new(),
            next_namespace: first_namespace(secret),
            members: BTreeMap::new(),
            quotas: BTreeMap::new(),
            recovery: 0,
        }
    }

    /// Builds a catalogue from the result of [`Catalogue::parts`]. Returns an error if the data is inconsistent.
    pub fn from_parts(parts: CatalogueParts) -> Result<Self> {
        let CatalogueParts { secret, next_namespace, tenants, namespaces, members, quotas, recovery } = parts;
        if tenants.first().map(String::as_str) != Some(DEFAULT_TENANT) {
            return Err(corrupt("the default tenant is missing"));
        }
        let present = tenants.iter().cloned().zip((0..).map(TenantId)).filter(|(name, _)| !name.is_empty());
        let tenant_ids: BTreeMap<_, _> = present.clone().collect();
        if tenant_ids.len() != present.count() {
            return Err(corrupt("two tenants have the same name"));
        }
        let mut catalogue = Self { tenants, tenant_ids, next_namespace, recovery, ..Self::new(secret) };
        for n in namespaces {
            let fits = n.id.0 < catalogue.next_namespace
                && catalogue.tenant_name(n.tenant).is_some()
                && n.layout.fingerprint() == n.fingerprint
                && n.layout.validate().is_ok();
            let place = (n.tenant, n.name.clone());
            if !fits
                || catalogue.by_name.insert(place, n.id).is_some()
                || catalogue.namespaces.insert(n.id, n).is_some()
            {
                return Err(corrupt("a namespace does not fit the other data"));
            }
        }
        for member in members {
            if catalogue.members.insert(member.id, member).is_some() {
                return Err(corrupt("two members have the same number"));
            }
        }
        for quota in quotas {
            if !matches!(catalogue.find_quota(&quota), Ok(None)) {
                return Err(corrupt("a quota does not fit the other data"));
            }
            catalogue.set_quota(quota);
        }
        Ok(catalogue)
    }

    /// All data, to be stored.
    pub fn parts(&self) -> CatalogueParts {
        CatalogueParts {
            secret: self.secret,
            next_namespace: self.next_namespace,
            tenants: self.tenants.clone(),
            namespaces: self.namespaces.values().cloned().collect(),
            members: self.members.values().cloned().collect(),
            quotas: self.quotas.values().copied().collect(),
            recovery: self.recovery,
        }
    }

    /// Secret key of the store's digests.
    pub fn digest_key(&self) -> DigestKey {
        self.secret
    }

    /// The id of the tenant with this name.
    pub fn tenant(&self, name: &str) -> Option<TenantId> {
        self.tenant_ids.get(name).copied()
    }

    /// The names of all tenants, by id. Those of removed tenants are empty.
    pub fn tenants(&self) -> &[String] {
        &self.tenants
    }

    /// The name of a tenant.
    pub fn tenant_name(&self, id: TenantId) -> Option<&str> {
        self.tenants.get(id.0 as usize).map(String::as_str).filter(|name| !name.is_empty())
    }

    /// The number of the next namespace.
    pub fn next_namespace(&self) -> u32 {
        self.next_namespace
    }

    /// A namespace of any tenant, by number.
    pub fn namespace(&self, id: NamespaceId) -> Option<&NamespaceRecord> {
        self.namespaces.get(&id)
    }

    /// Compares the weights version of a handle with that of its namespace. The weights of a removed namespace are old.
    pub fn weights_age(&self, handle: Handle) -> WeightsAge {
        match self.namespaces.get(&handle.namespace) {
            Some(namespace) => namespace.weights_age(handle.weights_version),
            None if (first_namespace(self.secret)..self.next_namespace).contains(&handle.namespace.0) => {
                WeightsAge::Old
            }
            None => WeightsAge::Ahead,
        }
    }

    /// All namespaces, by number.
    pub fn namespaces(&self) -> impl ExactSizeIterator<Item = &NamespaceRecord> {
        self.namespaces.values()
    }

    /// A number that identifies the cluster. Only a recovery from a lost majority changes it. Then nodes with the former state
    /// are refused.
    pub fn cluster_id(&self) -> u64 {
        cluster_id(self.secret, self.recovery)
    }

    /// The number that the cluster had before its first recovery. Nodes with the same number have the same digests.
    pub fn first_cluster_id(&self) -> u64 {
        cluster_id(self.secret, 0)
    }

    /// All nodes, by number, also those that were removed.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &MemberRecord> {
        self.members.values()
    }

    /// A node, also a removed one.
    pub fn member(&self, id: MemberId) -> Option<&MemberRecord> {
        self.members.get(&id)
    }

    /// The namespace of a request of `tenant`. A namespace of another tenant gives the same error as one that was never
    /// registered. The weights version is not checked: see [`Catalogue::weights_age`].
    fn owned(&self, tenant: TenantId, id: NamespaceId) -> Result<&NamespaceRecord> {
        self.namespaces.get(&id).filter(|n| n.tenant == tenant).ok_or_else(|| {
            Error::new(ErrorKind::UnknownNamespace, "no such namespace; register it first").with("namespace", id)
        })
    }

    /// The result of a command that would change nothing, because its effect exists already. `None` if the command would
    /// change something; an error if it is not permitted.
    pub fn answer(&self, command: &CatalogueCommand) -> Result<Option<CatalogueOutcome>> {
        match command {
            CatalogueCommand::EnsureTenant { name } => self.find_tenant(name),
            CatalogueCommand::RegisterNamespace { tenant, name, layout, weights_id, .. } => {
                self.find_namespace(*tenant, name, layout, weights_id)
            }
            CatalogueCommand::UpdateWeights { tenant, from, weights_id } => {
                self.find_weights(*tenant, *from, weights_id)
            }
            CatalogueCommand::RemoveNamespace { tenant, namespace } => self.owned(*tenant, *namespace).map(|_| None),
            CatalogueCommand::AddMember { join_number, name, address } => {
                self.find_joined(*join_number, name, address, None)
            }
            CatalogueCommand::UpdateMember { member, name, address } => self.find_member(*member, name, address),
            CatalogueCommand::RemoveMember { member } => self.find_removed(*member, &[]),
            CatalogueCommand::RemoveSpareMember { member, needed } => self.find_removed(*member, needed),
            CatalogueCommand::RestoreMember { member } => self.find_restored(*member),
            CatalogueCommand::ReplaceMember { old, join_number, name, address } => {
                self.find_joined(*join_number, name, address, Some(*old))
            }
            CatalogueCommand::DrainMember { member, draining } => self.find_drained(*member, *draining),
            CatalogueCommand::SetQuota(quota) => self.find_quota(quota),
            CatalogueCommand::RemoveTenant { tenant } => self.check_removable(*tenant).map(|()| None),
        }
    }

    /// Applies one command. After an error, the catalogue is unchanged. Errors are as deterministic as results.
    pub fn apply(&mut self, command: CatalogueCommand) -> Result<CatalogueOutcome> {
        if let Some(known) = self.answer(&command)? {
            return Ok(known);
        }
        Ok(match command {
            CatalogueCommand::EnsureTenant { name } => {
                self.tenant_ids.insert(name.clone(), TenantId(self.tenants.len() as u32));
                self.tenants.push(name);
                CatalogueOutcome::Tenant(TenantId(self.tenants.len() as u32 - 1))
            }
            CatalogueCommand::RegisterNamespace { tenant, name, layout, weights_id, short_digests } => {
                let id = NamespaceId(self.next_namespace);
                self.next_namespace =
                    id.0.checked_add(1)
                        .ok_or_else(|| Error::new(ErrorKind::TooLarge, "the store has used all namespace numbers"))?;
                self.by_name.insert((tenant, name.clone()), id);
                let (fingerprint, weights_version) = (layout.fingerprint(), WeightsVersion(1));
                let tenant_name = self.tenant_name(tenant).unwrap_or_default().to_owned();
                let namespace = NamespaceRecord {
                    id,
                    tenant,
                    tenant_name,
                    name,
                    layout,
                    fingerprint,
                    weights_version,
                    weights_id,
                    short_digests,
                    digests_of_0_1: false,
                };
                let handle = namespace.handle();
                self.namespaces.insert(id, namespace);
                CatalogueOutcome::Registered(RegisteredNamespace { handle, created: true, weights_current: true })
            }
            CatalogueCommand::UpdateWeights { from, weights_id, .. } => {
                let namespace = self.namespaces.get_mut(&from.namespace).expect("found by `find_weights`");
                let next = namespace.weights_version.0.checked_add(1).ok_or_else(|| {
                    let what = "the namespace has used all its weights versions; register another name";
                    Error::new(ErrorKind::TooLarge, what)
                })?;
                (namespace.weights_version, namespace.weights_id) = (WeightsVersion(next), weights_id);
                namespace.digests_of_0_1 = false;
                CatalogueOutcome::Advanced(namespace.handle())
            }
            CatalogueCommand::RemoveNamespace { namespace, .. } => {
                if let Some(removed) = self.namespaces.remove(&namespace) {
                    self.by_name.remove(&(removed.tenant, removed.name));
                }
                CatalogueOutcome::Removed(namespace)
            }
            CatalogueCommand::AddMember { join_number, name, address } => self.add_member(join_number, name, address),
            CatalogueCommand::ReplaceMember { old, join_number, name, address } => {
                let added = self.add_member(join_number, name, address);
                self.forget_member(old);
                added
            }
            CatalogueCommand::UpdateMember { member: id, name, address } => {
                let known = self.members.get(&id);
                let (join_number, draining) = known.map_or((0, false), |known| (known.join_number, known.draining));
                self.members.insert(id, MemberRecord { id, join_number, name, address, removed: false, draining });
                CatalogueOutcome::Member(id)
            }
            CatalogueCommand::RemoveMember { member } | CatalogueCommand::RemoveSpareMember { member, .. } => {
                self.change_member(member, |known| known.removed = true)
            }
            CatalogueCommand::RestoreMember { member } => self.change_member(member, |known| {
                known.removed = false;
                known.draining = false;
            }),
            CatalogueCommand::DrainMember { member, draining } => {
                self.change_member(member, |known| known.draining = draining)
            }
            CatalogueCommand::SetQuota(quota) => {
                self.set_quota(quota);
                CatalogueOutcome::Quota(quota.tenant)
            }
            CatalogueCommand::RemoveTenant { tenant } => self.remove_tenant(tenant),
        })
    }

    fn find_namespace(
        &self,
        tenant: TenantId,
        name: &str,
        layout: &KvLayout,
        weights_id: &str,
    ) -> Result<Option<CatalogueOutcome>> {
        self.check_tenant(tenant)?;
        check_text("name", name)?;
        check_text("weights_id", weights_id)?;
        layout.validate()?;
        let place = (tenant, name.to_owned());
        if let Some(known) = self.by_name.get(&place).and_then(|id| self.namespaces.get(id)) {
            let differing = known.layout.differences(layout);
            if !differing.is_empty() {
                return Err(Error::new(ErrorKind::LayoutMismatch, "a namespace with this name has a different layout")
                    .with("namespace", &known.name)
                    .with("fields", differing.join(",")));
            }
            let (handle, weights_current) = (known.handle(), known.weights_id == weights_id);
            let known = RegisteredNamespace { handle, created: false, weights_current };
            return Ok(Some(CatalogueOutcome::Registered(known)));
        }
        let owned = self.by_name.range((tenant, String::new())..).take_while(|((of, _), _)| *of == tenant).count();
        if owned >= MAX_NAMESPACES_PER_TENANT {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "the tenant has the maximum number of namespaces: remove an unused one (kvkeep namespace remove NAME)",
            )
            .with("max_namespaces_per_tenant", MAX_NAMESPACES_PER_TENANT));
        }
        Ok(None)
    }

    fn find_weights(&self, tenant: TenantId, from: Handle, weights_id: &str) -> Result<Option<CatalogueOutcome>> {
        check_text("weights_id", weights_id)?;
        let namespace = self.owned(tenant, from.namespace)?;
        // A repeated update succeeds: engines that switch to new weights one by one all send the same one.
        if namespace.weights_id == weights_id && from.weights_version <= namespace.weights_version {
            return Ok(Some(CatalogueOutcome::Advanced(namespace.handle())));
        }
        if from.weights_version != namespace.weights_version {
            return Err(Error::new(ErrorKind::StaleWeights, "another caller has changed the weights first")
                .with("from", from.weights_version)
                .with("current", namespace.weights_version)
                .with("current_digest", &namespace.weights_id));
        }
        Ok(None)
    }
}

/// The number of the cluster with this secret, after the recovery with this number. 0: there was none.
pub fn cluster_id(secret: DigestKey, recovery: u64) -> u64 {
    match recovery {
        0 => secret.domain([&b"cluster id"[..]]).0,
        _ => secret.domain([&b"cluster id"[..], &recovery.to_le_bytes()]).0,
    }
}

/// The error with which a removed node is refused.
pub fn removed_member(id: MemberId) -> Error {
    let message = "the node was removed from the cluster. If that was a mistake, `kvkeep node restore` lets it return with its \
                   data. Otherwise, start it with an empty data folder to join as a new node";
    Error::new(ErrorKind::Denied, message).with("node", id)
}

/// A number from 1 to 2^31. 0 means "all namespaces of the tenant" for watchers, and at least 2^31 numbers remain for later
/// namespaces.
fn first_namespace(secret: DigestKey) -> u32 {
    let nobody = Handle { namespace: NamespaceId(0), weights_version: WeightsVersion(0) };
    let digest = secret.digest(KeyDomain(0), nobody, b"first namespace");
    let [a, b, c, d, ..] = *digest.as_bytes();
    (u32::from_le_bytes([a, b, c, d]) >> 1) + 1
}

fn check_text(field: &'static str, text: &str) -> Result<()> {
    if text.is_empty() || text.len() > MAX_TEXT_BYTES {
        return Err(Error::new(ErrorKind::InvalidArgument, "a name or weights id has 1 to 256 bytes")
            .with("field", field)
            .with("bytes", text.len()));
    }
    Ok(())
}

#[cfg(test)]
mod tests;

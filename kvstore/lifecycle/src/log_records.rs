//! The state that the lifecycle keeps in the cluster's raft log.
//!
//! Pending deletions, known losses and the ownership of the archive must survive a crash and a change of leader. These
//! records are stored as internal sessions, which raft replicates like any other. No other module depends on that
//! representation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvkeep_archive::{CurrentBlocks, Scope};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Declared, Session, SessionCommand, SessionId, SessionName, SessionRevision, SessionTable};
use kvkeep_core::{ErrorKind, Handle, NamespaceId, Result, TenantId, WeightsVersion};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::ports::Ports;

/// The namespace of the records that belong to none. It does not exist.
const GLOBAL: NamespaceId = NamespaceId(0);
/// How often a change of a record is tried while other nodes change it too.
const MAX_UPDATES: usize = 16;

fn name(namespace: NamespaceId, text: &str) -> SessionName {
    SessionName { namespace, id: SessionId::internal(text) }
}

/// Returns the command that creates a global record, or sets its attributes.
fn open(text: &str, uid: u64, attributes: BTreeMap<String, String>) -> SessionCommand {
    let name = name(GLOBAL, text);
    let declared = Declared { attributes, ..Declared::default() };
    SessionCommand::Open { name, tenant: TenantId(0), weights_version: WeightsVersion(0), uid, declared, from: None }
}

/// Returns the rest of each id in a namespace that begins with a text.
fn endings<'a>(
    table: &'a SessionTable,
    namespace: NamespaceId,
    start: &str,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let start = SessionId::internal(start);
    let names = table
        .from(SessionTable::first_name(namespace, start.as_str()))
        .take_while(move |(name, _)| name.namespace == namespace);
    names.map_while(move |(name, _)| name.id.as_str().strip_prefix(start.as_str()))
}

/// A record that exists once, as JSON.
pub(crate) trait SingleRecord: Serialize + DeserializeOwned + Default + Clone + PartialEq + Send + Sync {
    const ID: &str;
    const ATTRIBUTE: &str = "value";

    fn read(ports: &Ports) -> Self {
        Self::decode(ports.stored(&name(GLOBAL, Self::ID)).as_deref())
    }

    fn decode(stored: Option<&Session>) -> Self {
        stored.and_then(|stored| serde_json::from_str(stored.attributes.get(Self::ATTRIBUTE)?).ok()).unwrap_or_default()
    }
}

/// Changes a record atomically, and returns the result.
pub(crate) async fn update<R: SingleRecord>(ports: &Ports, change: impl Fn(&mut R) + Send) -> Result<R> {
    let name = name(GLOBAL, R::ID);
    let mut attempts = 1..MAX_UPDATES;
    loop {
        let stored = ports.current(&name).await?;
        let old = R::decode(stored.as_deref());
        let uid = ports.new_uid();
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(new);
        }
        let Some(stored) = stored else {
            ports.log.change(open(R::ID, uid, BTreeMap::new())).await?;
            continue;
        };
        let attributes =
            [(R::ATTRIBUTE.to_owned(), serde_json::to_string(&new).expect("JSON can represent all fields"))].into();
        let expected = stored.revision();
        let properties = Box::new(Session { attributes, ..Session::clone(&stored) });
        match ports
            .log
            .change(SessionCommand::Replace { name: name.clone(), id: name.id.clone(), expected, uid, properties })
            .await
        {
            Err(error) if error.kind() == ErrorKind::Throttled && attempts.next().is_some() => {}
            result => return result.map(|_| new),
        }
    }
}

/// A moment on the clock that the log uses for sessions. It stands still where the node's clock goes back.
#[derive(Clone, Copy)]
pub(crate) struct LogTime(&'static str);

impl LogTime {
    /// The last step of a takeover.
    pub const TAKEOVER: Self = Self("takeover time");
    /// The last removal of a namespace.
    pub const REMOVAL: Self = Self("removal time");

    /// Sets it to the present, and returns that.
    pub async fn set(self, ports: &Ports) -> Result<u64> {
        let uid = ports.new_uid();
        ports.log.change(open(self.0, uid, [("nonce".to_owned(), uid.to_string())].into())).await?;
        ports.log.barrier().await.map(|()| self.get(ports))
    }

    pub fn get(self, ports: &Ports) -> u64 {
        ports.stored(&name(GLOBAL, self.0)).map_or(0, |record| record.changed_ms)
    }
}

/// Why a folder is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TombstoneCause {
    /// Somebody has asked for it, so the archive must remember it. These sessions are known to have had the folder.
    Deleted(BTreeSet<u64>),
    /// Nothing in it is needed any more.
    Ended,
}

/// The record that a folder must be deleted. While it exists, no node reads or writes that folder.
#[derive(Clone)]
pub(crate) struct Tombstone {
    pub(crate) name: SessionName,
    pub(crate) folder: Scope,
    pub(crate) created_ms: u64,
    /// `None`: a release up to 0.3.0 has written it.
    pub(crate) cause: Option<TombstoneCause>,
}

impl Tombstone {
    const DELETED: &str = "deleted";
    const ENDED: &str = "ended";
    /// So many uids fit into the attributes. The others are found in the folder.
    const MAX_UIDS: usize = 56;

    /// Returns the command that creates a tombstone.
    pub(crate) fn command(folder: Scope, cause: &TombstoneCause, uid: u64) -> SessionCommand {
        let (key, uids) = match cause {
            TombstoneCause::Deleted(uids) => {
                (Self::DELETED, uids.iter().take(Self::MAX_UIDS).map(|uid| format!("{uid:x}")).collect())
            }
            TombstoneCause::Ended => (Self::ENDED, Vec::new()),
        };
        open(&format!("{folder} {uid:016x}"), uid, [(key.to_owned(), uids.join(" "))].into())
    }

    fn decode((name, stored): (SessionName, Arc<Session>)) -> Option<Self> {
        let folder = Scope::parse(name.id.as_internal()?.split_once(' ')?.0).filter(|_| name.namespace == GLOBAL)?;
        let uids = |text: &String| text.split(' ').filter_map(|uid| u64::from_str_radix(uid, 16).ok()).collect();
        let ended = stored.attributes.get(Self::ENDED).map(|_| TombstoneCause::Ended);
        let cause = stored.attributes.get(Self::DELETED).map(uids).map(TombstoneCause::Deleted).or(ended);
        Some(Self { name, folder, created_ms: stored.created_ms, cause })
    }

    /// Returns the tombstones of exactly one folder, or of all folders.
    pub(crate) fn all(ports: &Ports, folder: Option<Scope>) -> Vec<Self> {
        let start = name(GLOBAL, &folder.map_or("v1/".into(), |folder| format!("{folder} ")));
        let all = ports.walk(std::ops::Bound::Included(start)).map_while(Self::decode);
        all.take_while(|tombstone| folder.is_none_or(|folder| folder == tombstone.folder)).collect()
    }

    /// Returns whether a folder or its namespace has a tombstone.
    pub fn covers(table: &SessionTable, folder: Scope) -> bool {
        [folder, folder.of_namespace()]
            .iter()
            .any(|folder| endings(table, GLOBAL, &format!("{folder} ")).next().is_some())
    }
}

/// The record that the archive lacks the newest state of an idle session.
pub(crate) struct LostFolder;

impl LostFolder {
    pub fn all(table: &SessionTable) -> impl Iterator<Item = Scope> {
        endings(table, GLOBAL, "lost ").filter_map(Scope::parse)
    }

    /// Creates or deletes the record for a folder.
    pub async fn set(ports: &Ports, folder: Scope, is_lost: bool) -> Result<()> {
        let text = format!("lost {folder}");
        let command = match (is_lost, ports.stored(&name(GLOBAL, &text))) {
            (true, None) => open(&text, ports.new_uid(), BTreeMap::new()),
            (false, Some(_)) => SessionCommand::Delete { name: name(GLOBAL, &text) },
            _ => return Ok(()),
        };
        ports.log.change(command).await.map(drop)
    }
}

/// The record that a session which is about to expire has changed since its last upload. Its copy can have a longer time to live, and
/// would return in its place until the expiry has deleted it. The record is true even if a client changes the session in time.
/// It also names the session, so that the next leader can finish the expiry after a crash.
pub struct OutdatedCopies;

impl OutdatedCopies {
    /// Time for which a record is kept, in milliseconds.
    const TTL_MS: u64 = 1_200_000;
    /// The attribute with the id of the session. Releases up to 0.5 do not write it.
    const SESSION_ATTRIBUTE: &str = "session";

    /// Returns the command that records that all copies of a session with an older state than this one are outdated.
    pub fn command(of: &SessionName, session: &Session, uid: u64) -> SessionCommand {
        let name = name(of.namespace, &format!("outdated {:016x} {}", session.uid, session.changed_ms));
        let attributes = [(Self::SESSION_ATTRIBUTE.to_owned(), of.id.as_str().to_owned())].into();
        let declared = Declared { ttl_ms: Self::TTL_MS, attributes, ..Declared::default() };
        SessionCommand::Open {
            name,
            tenant: session.tenant,
            weights_version: session.weights_version,
            uid,
            declared,
            from: None,
        }
    }

    /// Returns the sessions of a namespace that have a record and have left the cluster, each with its newest outdated state.
    pub(crate) fn ended(table: &SessionTable, namespace: NamespaceId) -> Vec<(SessionName, SessionRevision)> {
        let read = |ending: &str| {
            let (uid, changed_ms) = ending.split_once(' ')?;
            let uid = u64::from_str_radix(uid, 16).ok().filter(|uid| !table.has_uid(*uid))?;
            let changed_ms = changed_ms.parse::<u64>().ok()?.checked_sub(1)?;
            let record = table.get(&name(namespace, &format!("outdated {ending}")))?;
            let id = SessionId::new(record.attributes.get(Self::SESSION_ATTRIBUTE)?).ok()?;
            Some((SessionName { namespace, id }, SessionRevision { uid, changed_ms, appends: 0, blocks: 0, tokens: 0 }))
        };
        endings(table, namespace, "outdated ").filter_map(read).collect()
    }

    /// Returns whether the state of a session with this time of its last change is outdated.
    pub(crate) fn include(table: &SessionTable, namespace: NamespaceId, uid: u64, changed_ms: u64) -> bool {
        endings(table, namespace, &format!("outdated {uid:016x} "))
            .any(|ms| ms.parse().is_ok_and(|newer_ms: u64| changed_ms < newer_ms))
    }
}

/// The last drop of the blocks of a namespace. The archive knows blocks by their weights id and not by its version, so it would return
/// them when the same weights id returns. Without a drop, both fields are 0.
#[derive(Clone, Copy)]
pub struct DroppedBlocks {
    /// The blocks of all objects that were written until this time, in milliseconds since 1970.
    until_ms: u64,
    /// The blocks of all older weights, which a running upload may still have.
    pub(crate) before: WeightsVersion,
}

impl DroppedBlocks {
    const ID: &str = "dropped blocks";
    const UNTIL_MS: &str = "until_ms";
    const BEFORE_VERSION: &str = "before_weights_version";

    /// Reads the record of a namespace.
    pub fn of(table: &SessionTable, namespace: NamespaceId) -> Self {
        let record = table.get(&name(namespace, Self::ID));
        let number = |field| record.and_then(|record| record.attributes.get(field)?.parse().ok()).unwrap_or(0u64);
        Self { until_ms: number(Self::UNTIL_MS), before: WeightsVersion(number(Self::BEFORE_VERSION) as u32) }
    }

    /// Returns the command that records the next drop. `retired` is the handle after it.
    pub fn next(self, tenant: TenantId, retired: Handle, until_ms: u64, uid: u64) -> SessionCommand {
        let Handle { namespace, weights_version } = retired;
        let fields = [(Self::UNTIL_MS, until_ms.max(self.until_ms)), (Self::BEFORE_VERSION, weights_version.0.into())];
        let attributes = fields.map(|(field, number)| (field.to_owned(), number.to_string())).into();
        let declared = Declared { attributes, ..Declared::default() };
        SessionCommand::Open { name: name(namespace, Self::ID), tenant, weights_version, uid, declared, from: None }
    }
}

impl Ports {
    /// Returns which archived blocks the clients of a namespace can use.
    pub fn current_blocks(&self, namespace: &NamespaceRecord) -> CurrentBlocks {
        let dropped_ms = DroppedBlocks::of(&self.log.table(), namespace.id).until_ms;
        CurrentBlocks { handle: namespace.handle(), weights_id: namespace.weights_id.clone(), dropped_ms }
    }

    /// Passes the namespaces of the cluster to the archive.
    pub fn follow_namespaces(&self) {
        let entry =
            |namespace: Arc<NamespaceRecord>| (self.folder_of(&namespace).namespace, self.current_blocks(&namespace));
        self.archive.set_namespaces(self.log.namespaces().into_iter().map(entry).collect());
    }

    /// Returns whether a folder or its namespace has a tombstone, in the state of this node.
    pub fn has_tombstone(&self, folder: Scope) -> bool {
        Tombstone::covers(&self.log.table(), folder)
    }

    /// Records that a folder must be deleted.
    pub(crate) async fn add_tombstone(&self, folder: Scope, cause: &TombstoneCause) -> Result<()> {
        self.log.change(Tombstone::command(folder, cause, self.new_uid())).await?;
        self.archive.add_deleted(folder);
        Ok(())
    }
}

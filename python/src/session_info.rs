//! Results of calls on sessions.

use std::collections::BTreeMap;

use kvkeep_client as sdk;
use kvkeep_client::sessions::SessionRevision;
use kvkeep_core::Tier;
use kvkeep_core::ids::LeaseId;
use pyo3::prelude::*;

/// Properties of a session.
#[pyclass(frozen, get_all, module = "kvkeep")]
#[derive(Clone)]
pub(crate) struct SessionInfo {
    id: String,
    state: &'static str,
    durability: &'static str,
    blocks: u64,
    tokens: u64,
    ttl: Option<f64>,
    expires_in: Option<f64>,
    priority: i32,
    attributes: BTreeMap<String, String>,
    parent: Option<(String, u64)>,
    pinned: Option<&'static str>,
    finished: bool,
    created_unix_ms: u64,
    changed_unix_ms: u64,
    appends: u64,
    weights_current: bool,
    uid: u64,
    replicas: Vec<u64>,
    revision: String,
}

impl From<sdk::SessionInfo> for SessionInfo {
    fn from(info: sdk::SessionInfo) -> Self {
        Self {
            durability: info.kind().word(),
            revision: info.revision().to_string(),
            id: info.id,
            state: info.state.word(),
            blocks: info.blocks,
            tokens: info.tokens,
            ttl: info.ttl.map(|t| t.as_secs_f64()),
            expires_in: info.expires_in.map(|t| t.as_secs_f64()),
            priority: info.priority,
            attributes: info.attributes,
            parent: info.parent.map(|p| (p.id, p.blocks)),
            pinned: info.pinned.map(Tier::word),
            finished: info.finished,
            created_unix_ms: info.created_unix_ms,
            changed_unix_ms: info.changed_unix_ms,
            appends: info.appends,
            weights_current: info.weights_current,
            uid: info.uid,
            replicas: info.replicas,
        }
    }
}

#[pymethods]
impl SessionInfo {
    fn __repr__(&self) -> String {
        format!("SessionInfo(id={:?}, blocks={}, tokens={})", self.id, self.blocks, self.tokens)
    }
}

fn text_of(revision: Option<SessionRevision>) -> Option<String> {
    revision.map(|revision| revision.to_string())
}

/// Returns the result of an append as a `kvkeep.Appended`.
pub(crate) fn appended(
    py: Python<'_>,
    result: sdk::sessions::Appended,
    revision: Option<SessionRevision>,
) -> PyResult<Py<PyAny>> {
    let class = py.import("kvkeep._appended")?.getattr("Appended")?;
    let tuple = class.call1(((result.blocks, result.tokens, result.repeated),))?;
    tuple.setattr("copies", result.copies)?;
    tuple.setattr("wanted_copies", result.wanted_copies)?;
    tuple.setattr("revision", text_of(revision))?;
    Ok(tuple.unbind())
}

/// Result of saving a conversation.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct Saved {
    session: SessionInfo,
    appended: Py<PyAny>,
    missing_blocks: u64,
    branch: Option<String>,
    dropped: Vec<SessionInfo>,
}

impl Saved {
    pub(crate) fn new(py: Python<'_>, saved: sdk::sessions::Saved) -> PyResult<Self> {
        Ok(Self {
            session: saved.session.into(),
            appended: appended(py, saved.appended, None)?,
            missing_blocks: saved.missing_blocks,
            branch: saved.branch,
            dropped: saved.dropped.into_iter().map(SessionInfo::from).collect(),
        })
    }
}

#[pymethods]
impl Saved {
    fn __repr__(&self) -> String {
        format!("Saved({})", self.session.__repr__())
    }
}

/// Result of a restore.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct Restored {
    blocks: u64,
    total_blocks: u64,
    bytes: u64,
    total_bytes: u64,
    usable_blocks: u64,
    compute_from_token: u64,
    tokens: u64,
    missing: Vec<(u64, u64, String)>,
    weights_current: bool,
    late: bool,
    lease_id: Option<u64>,
    is_whole: bool,
    revision: Option<String>,
}

impl From<(sdk::sessions::Restored, Option<SessionRevision>)> for Restored {
    fn from((restored, revision): (sdk::sessions::Restored, Option<SessionRevision>)) -> Self {
        Self {
            revision: text_of(revision),
            is_whole: restored.is_whole(),
            blocks: restored.progress.blocks,
            total_blocks: restored.progress.total_blocks,
            bytes: restored.progress.bytes,
            total_bytes: restored.progress.total_bytes,
            usable_blocks: restored.usable_blocks,
            compute_from_token: restored.compute_from_token,
            tokens: restored.tokens,
            missing: restored.missing.into_iter().map(|run| (run.first_block, run.count, run.why)).collect(),
            weights_current: restored.weights_current,
            late: restored.late,
            lease_id: restored.lease.map(|LeaseId(id)| id),
        }
    }
}

#[pymethods]
impl Restored {
    fn __repr__(&self) -> String {
        format!("Restored({} of {} blocks)", self.blocks, self.total_blocks)
    }
}

/// Token ids of a session.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct Tokens {
    ids: Vec<u32>,
    content: Vec<(u64, u32, Vec<u8>)>,
    damaged: bool,
    total: u64,
    revision: Option<String>,
}

impl From<(sdk::sessions::Tokens, Option<SessionRevision>)> for Tokens {
    fn from((tokens, revision): (sdk::sessions::Tokens, Option<SessionRevision>)) -> Self {
        let content = tokens.content.into_iter().map(|c| (c.first_token, c.tokens, c.content_id.into()));
        Self {
            ids: tokens.ids,
            content: content.collect(),
            damaged: tokens.damaged,
            total: tokens.total,
            revision: text_of(revision),
        }
    }
}

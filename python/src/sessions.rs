//! Calls on sessions. They fail if the server is unreachable.

use std::collections::BTreeMap;

use kvkeep_client::sessions::{
    Append, ContentPart, Conversation, ForkOrigin, ListSessions, OpenSession, Restore, SaveOptions, SessionKind,
    SessionRevision,
};
use kvkeep_client::{self as sdk, SessionHint, SessionState};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::args::{self, Call, opt_seconds, seconds};
use crate::buffer::ids;
use crate::error::raise_core;
use crate::namespace::Namespace;
use crate::session_info::{Restored, Saved, SessionInfo, Tokens, appended};
use crate::text::opt_time;

/// The sessions of a namespace.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct Sessions(pub(crate) Py<Namespace>);

fn state(value: &str) -> PyResult<SessionState> {
    args::word(value, &[SessionState::Open, SessionState::Closed], SessionState::word)
}

fn kind(durability: Option<&str>) -> PyResult<Option<SessionKind>> {
    durability.map(|value| args::word(value, SessionKind::ALL, SessionKind::word)).transpose()
}

fn parsed(revision: Option<&str>) -> PyResult<Option<SessionRevision>> {
    revision.map(str::parse).transpose().map_err(raise_core)
}

#[pymethods]
impl Sessions {
    #[pyo3(signature = (id, *, durability = None, ttl = None, priority = 0, attributes = None, parent = None, call = None))]
    fn open(
        &self,
        id: String,
        durability: Option<&str>,
        #[pyo3(from_py_with = opt_time)] ttl: Option<f64>,
        priority: i32,
        attributes: Option<BTreeMap<String, String>>,
        parent: Option<(String, u64)>,
        call: Option<&Call>,
    ) -> PyResult<(SessionInfo, bool)> {
        let open = OpenSession {
            durability: None,
            ttl: opt_seconds(ttl)?,
            priority,
            attributes: attributes.unwrap_or_default(),
            parent: parent.map(|(id, blocks)| ForkOrigin { id, blocks }),
        }
        .with_kind(kind(durability)?);
        let (info, made) = self
            .0
            .get()
            .with_async_namespace(call, async move |ns, call| ns.sessions().open(&id, &open, &call).await)?;
        Ok((info.into(), made))
    }

    #[pyo3(signature = (id, *, durability = None, ttl = None, priority = 0, attributes = None, call = None))]
    fn open_private(
        &self,
        id: String,
        durability: Option<&str>,
        #[pyo3(from_py_with = opt_time)] ttl: Option<f64>,
        priority: i32,
        attributes: Option<BTreeMap<String, String>>,
        call: Option<&Call>,
    ) -> PyResult<(String, SessionInfo, bool)> {
        let (ttl, attributes) = (opt_seconds(ttl)?, attributes.unwrap_or_default());
        let open =
            OpenSession { durability: None, ttl, priority, attributes, parent: None }.with_kind(kind(durability)?);
        let (name, info, made) = self.0.get().with_async_namespace(call, async move |ns, call| {
            let (own, info, made) = ns.sessions().open_private(&id, &open, &call).await?;
            let all = own.client().admin().namespaces(&call).await?;
            Ok((all.into_iter().find(|n| n.namespace_id == own.handle.namespace.0).map(|n| n.name), info, made))
        })?;
        let deleted = || pyo3::exceptions::PyRuntimeError::new_err("another client has deleted the private session");
        Ok((name.ok_or_else(deleted)?, info.into(), made))
    }

    #[pyo3(signature = (
        id, keys = None, *, key_len = None, from_block, token_ids = None, from_token = 0, content = Vec::new(),
        if_revision = None, call = None,
    ))]
    fn append(
        &self,
        py: Python<'_>,
        id: String,
        keys: Option<&Bound<'_, PyAny>>,
        key_len: Option<usize>,
        from_block: u64,
        token_ids: Option<&Bound<'_, PyAny>>,
        from_token: u64,
        content: Vec<(u64, u32, Vec<u8>)>,
        if_revision: Option<&str>,
        call: Option<&Call>,
    ) -> PyResult<Py<PyAny>> {
        let content = content.into_iter().map(|(first_token, tokens, content_id)| ContentPart {
            first_token,
            tokens,
            content_id: content_id.into(),
        });
        let append = Append {
            from_block,
            keys: keys.map_or_else(|| Ok(Vec::new()), |keys| args::keys(keys, key_len))?,
            from_token,
            token_ids: token_ids.map(ids).transpose()?.unwrap_or_default(),
            content: content.collect(),
        };
        let required = parsed(if_revision)?;
        let (all, revision) = self.0.get().with_async_namespace(call, async move |ns, call| match required {
            Some(required) => ns
                .sessions()
                .at(&id, required)
                .append(&append, &call)
                .await
                .map(|(all, revision)| (all, Some(revision))),
            None => ns.sessions().append(&id, &append, &call).await.map(|all| (all, None)),
        })?;
        appended(py, all, revision)
    }

    #[pyo3(signature = (
        id, token_ids, keys = None, *, key_len = None, durability = None, replace = false, implicit = false, if_revision = None, call = None,
    ))]
    fn save(
        &self,
        py: Python<'_>,
        id: String,
        token_ids: &Bound<'_, PyAny>,
        keys: Option<&Bound<'_, PyAny>>,
        key_len: Option<usize>,
        durability: Option<&str>,
        replace: bool,
        implicit: bool,
        if_revision: Option<&str>,
        call: Option<&Call>,
    ) -> PyResult<Saved> {
        let conversation = Conversation::new(
            ids(token_ids)?,
            keys.map_or_else(|| Ok(Vec::new()), |keys| args::keys(keys, key_len))?,
            self.0.get().layout.get().0.tokens_per_block,
        );
        let mut options = SaveOptions::default();
        options.open = OpenSession::default().with_kind(kind(durability)?);
        options.replace = replace;
        let required = parsed(if_revision)?;
        if required.is_some() && (durability.is_some() || implicit) {
            return Err(PyValueError::new_err(
                "a save with if_revision does not open its session, so it takes no durability and is not implicit",
            ));
        }
        let method = async move |ns: sdk::Namespace, call: sdk::Call| match required {
            Some(required) => ns.sessions().at(&id, required).save(&conversation, replace, &call).await,
            None if implicit => ns.sessions().save_implicit(&id, &conversation, &options, &call).await,
            None => ns.sessions().save(&id, &conversation, &options, &call).await,
        };
        Saved::new(py, self.0.get().with_async_namespace(call, method)?)
    }

    #[pyo3(signature = (id, *, call = None))]
    fn branches(&self, id: String, call: Option<&Call>) -> PyResult<Vec<SessionInfo>> {
        let all =
            self.0.get().with_async_namespace(call, async move |ns, call| ns.sessions().branches(&id, &call).await)?;
        Ok(all.into_iter().map(SessionInfo::from).collect())
    }

    #[pyo3(signature = (id, *, call = None))]
    fn get(&self, id: String, call: Option<&Call>) -> PyResult<SessionInfo> {
        self.0
            .get()
            .with_async_namespace(call, async move |ns, call| ns.sessions().get(&id, &call).await)
            .map(SessionInfo::from)
    }

    #[pyo3(signature = (
        prefix = String::new(), *, durability = None, state = None, attributes = None, all_namespaces = false, limit = 1000,
        active_only = false, call = None,
    ))]
    fn list(
        &self,
        prefix: String,
        durability: Option<&str>,
        state: Option<&str>,
        attributes: Option<BTreeMap<String, String>>,
        all_namespaces: bool,
        limit: usize,
        active_only: bool,
        call: Option<&Call>,
    ) -> PyResult<Vec<SessionInfo>> {
        let which = ListSessions {
            all_namespaces,
            id_prefix: prefix,
            durability: None,
            state: state.map(self::state).transpose()?,
            attributes: attributes.unwrap_or_default(),
        }
        .with_kind(kind(durability)?);
        let (found, _) = self.0.get().with_async_namespace(call, async move |ns, call| match active_only {
            true => ns.sessions().list_active(&which, limit, &call).await,
            false => ns.sessions().list(&which, limit, &call).await,
        })?;
        Ok(found.into_iter().map(SessionInfo::from).collect())
    }

    #[pyo3(signature = (id, *, revision = None, call = None))]
    fn keys<'py>(
        &self,
        py: Python<'py>,
        id: String,
        revision: Option<&str>,
        call: Option<&Call>,
    ) -> PyResult<Vec<Option<Bound<'py, PyBytes>>>> {
        let revision = parsed(revision)?;
        let all = self.0.get().with_async_namespace(call, async move |ns, call| match revision {
            Some(revision) => ns.sessions().at(&id, revision).manifest(&call).await,
            None => ns.sessions().manifest_all(&id, &call).await,
        })?;
        Ok(all.into_iter().map(|block| block.key.map(|key| PyBytes::new(py, &key))).collect())
    }

    #[pyo3(signature = (id, *, tier = "dram", lease = None, call = None))]
    fn restore(
        &self,
        id: String,
        tier: &str,
        #[pyo3(from_py_with = opt_time)] lease: Option<f64>,
        call: Option<&Call>,
    ) -> PyResult<Restored> {
        let restore = Restore { tier: args::tier(tier)?, lease: opt_seconds(lease)? };
        let ended = self.0.get().with_async_namespace(call, async move |ns, call| {
            let mut restoring = ns.sessions().restore(&id, &restore, &call).await?;
            while restoring.progress().await?.is_some() {}
            let revision = restoring.revision();
            Ok((restoring.finish().await?, revision))
        });
        ended.map(Restored::from)
    }

    #[pyo3(signature = (id, first = 0, count = None, *, revision = None, call = None))]
    fn tokens(
        &self,
        id: String,
        first: u64,
        count: Option<u32>,
        revision: Option<&str>,
        call: Option<&Call>,
    ) -> PyResult<Tokens> {
        let revision = parsed(revision)?;
        let method = async move |ns: sdk::Namespace, call: sdk::Call| match revision {
            Some(at) => Ok((ns.sessions().at(&id, at).tokens(first, count, &call).await?, revision)),
            None => ns.sessions().tokens_with_revision(&id, first, count, &call).await,
        };
        self.0.get().with_async_namespace(call, method).map(Tokens::from)
    }

    #[pyo3(signature = (id, to, at_block = None, *, if_revision = None, call = None))]
    fn fork(
        &self,
        id: String,
        to: String,
        at_block: Option<u64>,
        if_revision: Option<&str>,
        call: Option<&Call>,
    ) -> PyResult<(SessionInfo, bool)> {
        let required = parsed(if_revision)?;
        let (info, made) = self.0.get().with_async_namespace(call, async move |ns, call| match required {
            Some(required) => ns.sessions().at(&id, required).fork(&to, at_block, &call).await,
            None => ns.sessions().fork(&id, &to, at_block, &call).await,
        })?;
        Ok((info.into(), made))
    }

    #[pyo3(signature = (id, blocks, *, keep_tokens = false, if_revision = None, call = None))]
    fn truncate(
        &self,
        id: String,
        blocks: u64,
        keep_tokens: bool,
        if_revision: Option<&str>,
        call: Option<&Call>,
    ) -> PyResult<SessionInfo> {
        let required = parsed(if_revision)?;
        let method = async move |ns: sdk::Namespace, call: sdk::Call| match required {
            Some(required) => ns.sessions().at(&id, required).truncate(blocks, keep_tokens, &call).await,
            None => ns.sessions().truncate(&id, blocks, keep_tokens, &call).await,
        };
        self.0.get().with_async_namespace(call, method).map(SessionInfo::from)
    }

    #[pyo3(signature = (id, tier = "dram", *, call = None))]
    fn pin(&self, id: String, tier: &str, call: Option<&Call>) -> PyResult<SessionInfo> {
        let tier = args::tier(tier)?;
        self.0
            .get()
            .with_async_namespace(call, async move |ns, call| ns.sessions().pin(&id, tier, &call).await)
            .map(SessionInfo::from)
    }

    #[pyo3(signature = (id, *, call = None))]
    fn unpin(&self, id: String, call: Option<&Call>) -> PyResult<SessionInfo> {
        self.0
            .get()
            .with_async_namespace(call, async move |ns, call| ns.sessions().unpin(&id, &call).await)
            .map(SessionInfo::from)
    }

    #[pyo3(signature = (id, *, finished = false, paused = false, due_in = None, priority = None, call = None))]
    fn hint(
        &self,
        id: String,
        finished: bool,
        paused: bool,
        #[pyo3(from_py_with = opt_time)] due_in: Option<f64>,
        priority: Option<i32>,
        call: Option<&Call>,
    ) -> PyResult<u64> {
        let due = due_in.map(seconds).transpose()?.map(SessionHint::DueIn);
        let value = [
            finished.then_some(SessionHint::Finished),
            paused.then_some(SessionHint::Paused),
            due,
            priority.map(SessionHint::Priority),
        ];
        let hints: Vec<_> = value.into_iter().flatten().collect();
        if hints.is_empty() {
            return Err(PyValueError::new_err("a hint needs finished, paused, due_in or priority"));
        }
        self.0.get().with_async_namespace(call, async move |ns, call| ns.sessions().hint(&id, &hints, &call).await)
    }

    #[pyo3(signature = (id, *, call = None))]
    fn close(&self, id: String, call: Option<&Call>) -> PyResult<SessionInfo> {
        self.0
            .get()
            .with_async_namespace(call, async move |ns, call| ns.sessions().close(&id, &call).await)
            .map(SessionInfo::from)
    }

    #[pyo3(signature = (id, *, if_revision = None, call = None))]
    fn delete(&self, id: String, if_revision: Option<&str>, call: Option<&Call>) -> PyResult<bool> {
        let required = parsed(if_revision)?;
        self.0.get().with_async_namespace(call, async move |ns, call| match required {
            Some(required) => ns.sessions().at(&id, required).delete(&call).await.map(|()| true),
            None => ns.sessions().delete(&id, &call).await,
        })
    }
}

#[pymethods]
impl Namespace {
    #[getter]
    fn sessions(slf: PyRef<'_, Self>) -> Sessions {
        Sessions(slf.into())
    }
}

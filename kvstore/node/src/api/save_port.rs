//! The calls with which this node prunes the branches after a save, and saves in steps if another node is too old for an edit.

use kvkeep_core::session::Session;
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use kvkeep_wire::branch_ids;
use kvkeep_wire::sessions::{
    Append, Appended, ManifestBlock, SavePort, SessionInfo, block_from_proto, branches_among, session_from_proto,
};

use super::ApiCall;
use super::sessions::{SessionApi, named};
use crate::tasks::cut_short;

/// The memory of one token id.
pub(super) const TOKEN_BYTES: u64 = size_of::<u32>() as u64;

pub(super) fn session_of(info: Option<v1::SessionInfo>) -> Result<SessionInfo> {
    session_from_proto(info)?.ok_or_else(cut_short)
}

/// Makes the calls of one save on this node, with the rights of its client.
pub(super) struct ServerSave<'a> {
    pub api: &'a SessionApi,
    pub call: &'a ApiCall,
    pub handle: Option<v1::Handle>,
    /// Without a name.
    pub open: v1::OpenSessionRequest,
}

impl ServerSave<'_> {
    fn name(&self, id: &str) -> Option<v1::SessionName> {
        Some(v1::SessionName { handle: self.handle, session_id: id.to_owned() })
    }

    /// Returns the token ids of one state of a session, up to the first one that cannot be read. The caller charges their memory.
    pub async fn token_ids_of(&self, session: &Session) -> Result<Vec<u32>> {
        let mut ids = Vec::with_capacity(session.tokens as usize);
        loop {
            let page = self.api.tokens_of(self.call, session, ids.len() as u64, 0).await?;
            ids.extend_from_slice(&page.token_ids);
            if page.damaged || page.token_ids.is_empty() || ids.len() as u64 >= page.total {
                return Ok(ids);
            }
        }
    }

    pub async fn get_proto(&self, id: &str) -> Result<Option<v1::SessionInfo>> {
        Ok(self.api.get_session(self.call, v1::GetSessionRequest { ctx: None, name: self.name(id) }).await?.session)
    }
}

#[tonic::async_trait]
impl SavePort for ServerSave<'_> {
    type Error = Error;

    fn refusal(error: &Error) -> Option<ErrorKind> {
        Some(error.kind())
    }

    fn field<'e>(error: &'e Error, name: &str) -> Option<&'e str> {
        error.context().iter().find_map(|(field, value)| (*field == name).then_some(value.as_str()))
    }

    async fn open(&self, id: &str) -> Result<SessionInfo> {
        let request = v1::OpenSessionRequest { name: self.name(id), ..self.open.clone() };
        session_of(self.api.open_session(self.call, request).await?.session)
    }

    async fn get(&self, id: &str) -> Result<SessionInfo> {
        session_of(self.get_proto(id).await?)
    }

    async fn token_ids(&self, id: &str) -> Result<Vec<u32>> {
        let (_, name) = named(self.name(id))?;
        let (_, session) = self.api.record(self.call, &name).await?;
        self.call.memory.take(session.tokens * TOKEN_BYTES)?;
        self.token_ids_of(&session).await
    }

    async fn manifest(&self, id: &str) -> Result<Vec<ManifestBlock>> {
        let mut blocks = Vec::new();
        loop {
            let request =
                v1::ManifestRequest { name: self.name(id), first_block: blocks.len() as u64, ..Default::default() };
            let page = self.api.session_manifest(self.call, request).await?;
            blocks.extend(page.blocks);
            if blocks.len() as u64 >= page.total {
                return blocks.into_iter().map(block_from_proto).collect();
            }
        }
    }

    async fn branches(&self, id: &str) -> Result<Vec<SessionInfo>> {
        let mut request =
            v1::ListSessionsRequest { handle: self.handle, id_prefix: branch_ids::prefix(id), ..Default::default() };
        let mut all = Vec::new();
        loop {
            let page = self.api.list_sessions(self.call, request.clone()).await?;
            for session in page.sessions {
                all.push(session_of(Some(session))?);
            }
            if page.next_page_token.is_empty() {
                return Ok(branches_among(all, id));
            }
            request.page_token = page.next_page_token;
        }
    }

    async fn append(&self, id: &str, append: &Append) -> Result<Appended> {
        self.api.append_in_steps(self.call, self.name(id), append).await
    }

    async fn fork(&self, id: &str, to: &str) -> Result<()> {
        let request = v1::ForkSessionRequest {
            from: self.name(id),
            session_id: to.to_owned(),
            whole: true,
            ..Default::default()
        };
        self.api.fork_session(self.call, request).await.map(drop)
    }

    async fn truncate(&self, id: &str, blocks: u64, keep_tokens: bool) -> Result<()> {
        let request = v1::TruncateSessionRequest { name: self.name(id), blocks, keep_tokens, ..Default::default() };
        self.api.truncate_session(self.call, request).await.map(drop)
    }

    async fn close(&self, id: &str) -> Result<SessionInfo> {
        let request = v1::CloseSessionRequest { ctx: None, name: self.name(id) };
        session_of(self.api.close_session(self.call, request).await?.session)
    }

    async fn delete(&self, id: &str, superseded: bool) -> Result<()> {
        let request = v1::DeleteSessionRequest { name: self.name(id), superseded, ..Default::default() };
        self.api.delete_session(self.call, request).await.map(drop)
    }

    async fn set_priority(&self, id: &str, priority: i32) -> Result<()> {
        let hints = vec![v1::Hint { what: Some(v1::hint::What::Priority(priority)) }];
        self.api
            .hint_session(self.call, v1::HintSessionRequest { ctx: None, name: self.name(id), hints })
            .await
            .map(drop)
    }
}

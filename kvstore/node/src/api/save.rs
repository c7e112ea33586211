//! Saves a conversation for a client without the SDK. The steps are those of the SDK (`kvkeep_wire::sessions`), so both kinds of client
//! can save to one session, and a cancelled call is as harmless as an SDK that crashes.

use bytes::Bytes;
use kvkeep_core::{Error, ErrorKind, Handle, Result};
use kvkeep_proto::v1;
use kvkeep_wire::branch_ids;
use kvkeep_wire::sessions::{
    Append, Appended, Conversation, ManifestBlock, SavePort, SessionInfo, append_in_steps, block_from_proto,
    branches_among, save, session_from_proto,
};

use super::sessions::{SessionApi, named};
use super::{Api, ApiCall, check_keys};
use crate::tasks::cut_short;

/// Maximum number of running saves. Each holds the token ids of its session and its branches.
const MAX_SAVES: u64 = 256;

/// Stores a whole conversation in a session.
pub async fn save_session(api: &Api, call: &ApiCall, request: v1::SaveSessionRequest) -> Result<v1::SaveSessionReply> {
    let v1::SaveSessionRequest { ctx: _, name, token_ids, keys, replace, durability, ttl_ms, priority, attributes } =
        request;
    let (handle, _) = named(name.clone())?;
    check_keys(&keys)?;
    let namespace = api.namespaces.current_namespace(call.caller, handle)?;
    check_beginning(api, call, handle, &keys)?;
    let _running = api.clients.saves.take(call.caller.tenant, 1, MAX_SAVES).ok_or_else(|| {
        Error::new(ErrorKind::Throttled, "too many conversations are being saved; try again").with("max", MAX_SAVES)
    })?;
    let v1::SessionName { handle, session_id } = name.unwrap_or_default();
    let open = v1::OpenSessionRequest { durability, ttl_ms, priority, attributes, ..Default::default() };
    // The blocks can be on other nodes, even if the client has said hello to this one.
    let port = ServerSave { api: &api.session_api, call: &ApiCall { is_untied: true, ..call.clone() }, handle, open };
    let conversation = Conversation::new(token_ids, keys, namespace.layout.tokens_per_block);
    let saving = tokio::time::timeout_at(call.deadline, save(&port, &session_id, &conversation, replace));
    let saved =
        saving.await.map_err(|_| Error::new(ErrorKind::Late, "the deadline passed during the save: repeat it"))??;
    Ok(v1::SaveSessionReply {
        session: port.get_proto(&session_id).await?,
        missing_blocks: saved.missing_blocks,
        copies: saved.appended.copies,
        wanted_copies: saved.appended.wanted_copies,
        branch_id: saved.branch.unwrap_or_default(),
        dropped_branch_ids: saved.dropped.into_iter().map(|branch| branch.id).collect(),
    })
}

/// Refuses the likely mistake of sending only the keys of the last turn, if this node has the first of their blocks.
fn check_beginning(api: &Api, call: &ApiCall, handle: Handle, keys: &[Bytes]) -> Result<()> {
    let digests = api.blocks.digests(call.caller, handle, keys.first().map(|key| &key[..]));
    match digests.first().and_then(|digest| api.blocks.inventory.view(digest)) {
        Some(block) if block.parent.is_some() && block.index > 0 => {
            let message = "the keys of a save must begin with the first block of the conversation";
            Err(Error::new(ErrorKind::InvalidArgument, message).with("first_block", block.index))
        }
        _ => Ok(()),
    }
}

fn session_of(info: Option<v1::SessionInfo>) -> Result<SessionInfo> {
    session_from_proto(info)?.ok_or_else(cut_short)
}

/// Makes the calls of one save on this node, with the rights of its client.
struct ServerSave<'a> {
    api: &'a SessionApi,
    call: &'a ApiCall,
    handle: Option<v1::Handle>,
    /// Without a name.
    open: v1::OpenSessionRequest,
}

impl ServerSave<'_> {
    fn name(&self, id: &str) -> Option<v1::SessionName> {
        Some(v1::SessionName { handle: self.handle, session_id: id.to_owned() })
    }

    async fn get_proto(&self, id: &str) -> Result<Option<v1::SessionInfo>> {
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
        let mut ids = Vec::new();
        loop {
            let request = v1::TokensRequest { ctx: None, name: self.name(id), first_token: ids.len() as u64, count: 0 };
            let page = self.api.session_tokens(self.call, request).await?;
            ids.extend_from_slice(&page.token_ids);
            if page.damaged || page.token_ids.is_empty() || ids.len() as u64 >= page.total {
                return Ok(ids);
            }
        }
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
        let send = |step| self.api.append_session(self.call, v1::AppendSessionRequest { name: self.name(id), ..step });
        append_in_steps(append, self.api.config.limits.max_batch_keys as usize, send).await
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
        let request = v1::TruncateSessionRequest { ctx: None, name: self.name(id), blocks, keep_tokens };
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

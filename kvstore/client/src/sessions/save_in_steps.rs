//! Saves a conversation with calls that servers of every release have. `kvkeep_wire::sessions` has the steps.

use kvkeep_proto::v1;
use kvkeep_wire::sessions::{Append, Appended, Conversation, ManifestBlock, SavePort, Saved, SessionInfo, save};

use crate::error::{Error, ErrorKind, Result};
use crate::sessions::{OpenSession, Opening, SessionHint, Sessions};
use crate::started_call::StartedCall;

/// Sends the calls of one save to the server.
pub(super) struct SdkSave<'a> {
    pub sessions: &'a Sessions,
    pub open: &'a OpenSession,
    pub replace: bool,
    pub how: Opening,
    pub call: StartedCall<'a>,
}

impl SdkSave<'_> {
    pub async fn run(&self, id: &str, conversation: &Conversation) -> Result<Saved> {
        save(self, id, conversation, self.replace).await
    }
}

#[tonic::async_trait]
impl SavePort for SdkSave<'_> {
    type Error = Error;

    fn refusal(error: &Error) -> Option<kvkeep_core::ErrorKind> {
        match error.kind() {
            ErrorKind::Refused(kind) => Some(kind),
            _ => None,
        }
    }

    fn field<'e>(error: &'e Error, name: &str) -> Option<&'e str> {
        error.context().find_map(|(field, value)| (field == name).then_some(value))
    }

    async fn open(&self, id: &str) -> Result<SessionInfo> {
        Ok(self.sessions.open_as(id, self.open, self.how, &self.call.rest()).await?.0)
    }

    async fn get(&self, id: &str) -> Result<SessionInfo> {
        self.sessions.get(id, &self.call.rest()).await
    }

    async fn token_ids(&self, id: &str) -> Result<Vec<u32>> {
        Ok(self.sessions.tokens_all(id, &self.call.rest()).await?.ids)
    }

    async fn manifest(&self, id: &str) -> Result<Vec<ManifestBlock>> {
        self.sessions.manifest_all(id, &self.call.rest()).await
    }

    async fn branches(&self, id: &str) -> Result<Vec<SessionInfo>> {
        self.sessions.branches(id, &self.call.rest()).await
    }

    async fn append(&self, id: &str, append: &Append) -> Result<Appended> {
        self.sessions.append(id, append, &self.call.rest()).await
    }

    async fn fork(&self, id: &str, to: &str) -> Result<()> {
        self.sessions.fork(id, to, None, &self.call.rest()).await.map(drop)
    }

    async fn truncate(&self, id: &str, blocks: u64, keep_tokens: bool) -> Result<()> {
        self.sessions.truncate(id, blocks, keep_tokens, &self.call.rest()).await.map(drop)
    }

    async fn close(&self, id: &str) -> Result<SessionInfo> {
        self.sessions.close(id, &self.call.rest()).await
    }

    async fn delete(&self, id: &str, superseded: bool) -> Result<()> {
        let how = v1::DeleteSessionRequest { superseded, ..Default::default() };
        self.sessions.delete_as(id, how, &self.call.rest()).await.map(drop)
    }

    async fn set_priority(&self, id: &str, priority: i32) -> Result<()> {
        self.sessions.hint(id, &[SessionHint::Priority(priority)], &self.call.rest()).await.map(drop)
    }
}

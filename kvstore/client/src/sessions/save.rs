//! Makes a session follow a conversation of which the caller has the whole history. `kvkeep_wire::sessions` has the steps.

use kvkeep_proto::v1;
use kvkeep_wire::branch_ids;
use kvkeep_wire::sessions::{
    Append, Appended, Conversation, ManifestBlock, SavePort, Saved, SessionInfo, branches_among, save,
};

use crate::call::Call;
use crate::error::{Error, ErrorKind, Result};
use crate::sessions::{ListSessions, OpenSession, Opening, SessionHint, Sessions};

/// Options of [`Sessions::save`]. Begin with the default, and set the fields that differ.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SaveOptions {
    /// The properties with which the session is opened.
    pub open: OpenSession,
    /// The session gets exactly this conversation, and what it had instead is not kept as a branch.
    pub replace: bool,
}

impl Sessions {
    /// Stores a conversation in a session, which is opened or created first. It appends what the session does not have yet. If the
    /// conversation diverges from a durable or persistent session, the former one is kept as a [branch](Self::branches), of which there
    /// are at most [`super::MAX_BRANCHES`].
    ///
    /// Several clients can save to one session at the same time. After an error, repeat the call.
    pub async fn save(
        &self,
        id: &str,
        conversation: &Conversation,
        options: &SaveOptions,
        call: &Call,
    ) -> Result<Saved> {
        SdkSave { sessions: self, options, how: Opening::Shared, call }.run(id, conversation).await
    }

    /// As [`Self::save`], for a connector whose request merely had this id. Unless the options have a property, a new session is
    /// implicit: the server can evict it until somebody asks to keep it. Servers up to 0.4 keep every session.
    pub async fn save_implicit(
        &self,
        id: &str,
        conversation: &Conversation,
        options: &SaveOptions,
        call: &Call,
    ) -> Result<Saved> {
        SdkSave { sessions: self, options, how: Opening::Implicit, call }.run(id, conversation).await
    }

    /// Returns the former branches that [`Self::save`] has kept of a session, the newest one first.
    pub async fn branches(&self, id: &str, call: &Call) -> Result<Vec<SessionInfo>> {
        let which = ListSessions { id_prefix: branch_ids::prefix(id), ..ListSessions::default() };
        Ok(branches_among(self.list(&which, usize::MAX, call).await?.0, id))
    }
}

/// Sends the calls of one save to the server.
struct SdkSave<'a> {
    sessions: &'a Sessions,
    options: &'a SaveOptions,
    how: Opening,
    call: &'a Call,
}

impl SdkSave<'_> {
    async fn run(&self, id: &str, conversation: &Conversation) -> Result<Saved> {
        save(self, id, conversation, self.options.replace).await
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
        Ok(self.sessions.open_as(id, &self.options.open, self.how, self.call).await?.0)
    }

    async fn get(&self, id: &str) -> Result<SessionInfo> {
        self.sessions.get(id, self.call).await
    }

    async fn token_ids(&self, id: &str) -> Result<Vec<u32>> {
        Ok(self.sessions.tokens_all(id, self.call).await?.ids)
    }

    async fn manifest(&self, id: &str) -> Result<Vec<ManifestBlock>> {
        self.sessions.manifest_all(id, self.call).await
    }

    async fn branches(&self, id: &str) -> Result<Vec<SessionInfo>> {
        self.sessions.branches(id, self.call).await
    }

    async fn append(&self, id: &str, append: &Append) -> Result<Appended> {
        self.sessions.append(id, append, self.call).await
    }

    async fn fork(&self, id: &str, to: &str) -> Result<()> {
        self.sessions.fork(id, to, None, self.call).await.map(drop)
    }

    async fn truncate(&self, id: &str, blocks: u64, keep_tokens: bool) -> Result<()> {
        self.sessions.truncate(id, blocks, keep_tokens, self.call).await.map(drop)
    }

    async fn close(&self, id: &str) -> Result<SessionInfo> {
        self.sessions.close(id, self.call).await
    }

    async fn delete(&self, id: &str, superseded: bool) -> Result<()> {
        let how = v1::DeleteSessionRequest { superseded, ..Default::default() };
        self.sessions.delete_as(id, how, self.call).await.map(drop)
    }

    async fn set_priority(&self, id: &str, priority: i32) -> Result<()> {
        self.sessions.hint(id, &[SessionHint::Priority(priority)], self.call).await.map(drop)
    }
}

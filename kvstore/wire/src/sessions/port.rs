//! The SDK and the server save conversations with the same code, but reach sessions in different ways. [`SavePort`] hides the
//! difference.

use kvkeep_core::{Error, ErrorKind};

use super::append::{Append, Appended};
use super::info::{ManifestBlock, SessionInfo};

/// The calls that a save makes on the sessions of one namespace.
#[tonic::async_trait]
pub trait SavePort: Sync {
    /// A failed call.
    type Error: From<Error> + Send + Sync;

    /// Returns why the server has refused a call. `None`: it has not answered.
    fn refusal(error: &Self::Error) -> Option<ErrorKind>;
    /// Returns a field of an error.
    fn field<'e>(error: &'e Self::Error, name: &str) -> Option<&'e str>;

    /// Opens or creates a session with the properties that the caller has asked for.
    async fn open(&self, id: &str) -> Result<SessionInfo, Self::Error>;
    /// Returns a session.
    async fn get(&self, id: &str) -> Result<SessionInfo, Self::Error>;
    /// Returns its token ids, up to the first one that cannot be read.
    async fn token_ids(&self, id: &str) -> Result<Vec<u32>, Self::Error>;
    /// Returns all its blocks.
    async fn manifest(&self, id: &str) -> Result<Vec<ManifestBlock>, Self::Error>;
    /// Returns its branches, as [`super::branches_among`] selects them.
    async fn branches(&self, id: &str) -> Result<Vec<SessionInfo>, Self::Error>;
    /// Makes an append of any size.
    async fn append(&self, id: &str, append: &Append) -> Result<Appended, Self::Error>;
    /// Creates the session `to` with everything that `id` has.
    async fn fork(&self, id: &str, to: &str) -> Result<(), Self::Error>;
    /// Keeps only the first blocks of a session.
    async fn truncate(&self, id: &str, blocks: u64, keep_tokens: bool) -> Result<(), Self::Error>;
    /// Closes a session.
    async fn close(&self, id: &str) -> Result<SessionInfo, Self::Error>;
    /// Deletes a branch. `superseded`: its session or another branch has its content.
    async fn delete(&self, id: &str, superseded: bool) -> Result<(), Self::Error>;
    /// Gives the blocks of a session this priority.
    async fn set_priority(&self, id: &str, priority: i32) -> Result<(), Self::Error>;
}

//! The names of KVKeep 0.1 that an alias can restore. `docs/operation/upgrading.md` says what a program has to change all the same.

#![allow(missing_docs, reason = "the note of each alias names its replacement")]

use crate::engine::Ticket;
use crate::{CachedPrefix, Call, Engine, LookupQuery, MappedPrefix, Namespace, Result};

macro_rules! types {
    ($($old:ident = $new:ident: $note:literal;)+) => {
        $(#[doc(hidden)] #[deprecated(since = "0.2.0", note = $note)] pub type $old = crate::$new;)+
    };
}

types! {
    GotInto = GetResult: "use `GetResult`";
    GotPart = GetResult: "use `GetResult`";
    Keeper = MemoryOwner: "use `MemoryOwner`";
    Lost = OnUnreachable: "use `OnUnreachable`";
    MappedBlock = MappedBytes: "use `MappedBytes`";
    MappedMatch = MappedPrefix: "use `MappedPrefix`";
    Match = CachedPrefix: "use `CachedPrefix`";
    MatchQuery = LookupQuery: "use `LookupQuery`";
    Place = MemorySlice: "use `MemorySlice`";
    PutPosition = PutBlock: "use `PutBlock`";
    Way = Route: "use `Route`";
    WayWish = TransportPreference: "use `TransportPreference`";
    Wire = Transport: "use `Transport`";
}

#[doc(hidden)]
impl Namespace {
    #[deprecated(since = "0.2.0", note = "use `lookup`")]
    pub async fn match_chain(&self, query: &LookupQuery, call: &Call) -> Result<CachedPrefix> {
        self.lookup(query, call).await
    }

    #[deprecated(since = "0.2.0", note = "use `lookup_many`")]
    pub async fn match_many(&self, queries: &[LookupQuery], call: &Call) -> Result<Vec<Result<CachedPrefix>>> {
        self.lookup_many(queries, call).await
    }

    #[deprecated(since = "0.2.0", note = "use `lookup_mapped`")]
    pub async fn match_mapped(&self, query: &LookupQuery, call: &Call) -> Result<MappedPrefix> {
        self.lookup_mapped(query, call).await
    }

    #[deprecated(since = "0.2.0", note = "use `update_weights`")]
    pub async fn advance_revision(&self, revision: &str, call: &Call) -> Result<Self> {
        self.update_weights(revision, call).await
    }
}

#[doc(hidden)]
impl Engine {
    #[deprecated(since = "0.2.0", note = "use `lookup`")]
    pub fn match_chain(&self, query: LookupQuery, call: &Call) -> Result<CachedPrefix> {
        self.lookup(query, call)
    }

    #[deprecated(since = "0.2.0", note = "use `lookup_many`")]
    pub fn match_many(&self, queries: Vec<LookupQuery>, call: &Call) -> Result<Vec<Result<CachedPrefix>>> {
        self.lookup_many(queries, call)
    }

    #[deprecated(since = "0.2.0", note = "use `lookup_mapped`")]
    pub fn match_mapped(&self, query: LookupQuery, call: &Call) -> Result<MappedPrefix> {
        self.lookup_mapped(query, call)
    }

    #[deprecated(since = "0.2.0", note = "use `submit_lookup`")]
    pub fn submit_match(&self, queue: usize, queries: Vec<LookupQuery>, call: Call) -> Result<Option<Ticket>> {
        self.submit_lookup(queue, queries, call)
    }

    #[deprecated(since = "0.2.0", note = "use `update_weights`")]
    pub fn advance_revision(&self, revision: &str, call: &Call) -> Result<bool> {
        self.update_weights(revision, call)
    }
}

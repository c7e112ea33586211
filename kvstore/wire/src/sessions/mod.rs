//! What the SDK and the server share about sessions.
//!
//! A server saves a conversation in one change. Where a node is too old for that, `save` does it in steps that every release has.
//! `branches` prunes the former conversations in both cases, and `port` lists the calls that they need.

mod append;
mod branches;
mod info;
mod port;
mod save;

pub use append::{Append, Appended, TOKENS_PER_CALL, append_in_steps, is_one_step, token_pieces};
pub use branches::{
    MAX_BRANCHES, MAX_PENDING_MS, PrunedBranches, Transcript, branches_among, common_length, prune_branches,
};
pub use info::{
    ForkOrigin, ManifestBlock, SessionInfo, block_from_proto, revision_from_proto, revision_to_proto,
    session_from_proto, session_to_proto,
};
pub use port::SavePort;
pub use save::{Conversation, Saved, save};

/// The feature of a server whose reads return revisions, and whose changes can require them.
pub const REVISIONS_FEATURE: &str = "revisions";

//! Saving a conversation. The SDK does it with calls that servers of every release have, and the server for clients without the SDK.
//!
//! `save` has the steps, `branches` prunes the former conversations, and `port` lists what both need from their side.

mod append;
mod branches;
mod info;
mod port;
mod save;

pub use append::{Append, Appended, append_in_steps};
pub use branches::{MAX_BRANCHES, branches_among};
pub use info::{ForkOrigin, ManifestBlock, SessionInfo, block_from_proto, session_from_proto};
pub use port::SavePort;
pub use save::{Conversation, Saved, save};

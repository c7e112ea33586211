//! What the routes need of a store of conversations, and the store that keeps them in KVKeep's sessions. `database` has the other one.

mod frames;
mod history;
mod interface;
mod listing;
mod logs;
mod sessions;

pub use self::history::{Record, Settings};
pub use self::interface::{
    Access, Change, Continues, ConversationHead, Conversations, EndUsers, Finished, Lineage, Opening, Page, TurnWriter,
    UNREADABLE, unknown_source, whole_response,
};
pub use self::listing::LogListing;
pub use self::logs::Logs;
pub use self::sessions::SessionStore;

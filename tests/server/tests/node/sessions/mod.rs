//! Sessions: their lists of blocks (`appends`, `tokens`, `names`), the tiers of their blocks (`tiers`, `persistent`), garbage collection
//! (`garbage_collection`), and limits (`bounds`).

mod appends;
mod bounds;
mod garbage_collection;
mod names;
mod persistent;
mod tiers;
mod tokens;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, Appended, OpenSession, SessionInfo};
use kvkeep_client::{Call, Client, Error, Namespace};
use kvkeep_core::Durability;
use kvkeep_proto::v1;
use kvkeep_tests::{Node, layouts, payload};

/// Size of the blocks, unless a test has its own.
const BYTES: usize = 16 << 10;

async fn namespace(node: &Node) -> Namespace {
    super::namespace(&node.client().await, &layouts::any_size(1 << 20)).await
}

async fn open(ns: &Namespace, id: &str, durability: Durability) -> SessionInfo {
    let open = OpenSession { durability: Some(durability), ..OpenSession::default() };
    ns.sessions().open(id, &open, &Call::default()).await.expect("a session can be opened").0
}

/// Appends blocks without token ids.
async fn append(ns: &Namespace, id: &str, from_block: u64, keys: &[Bytes]) -> Result<Appended, Error> {
    let append = Append { from_block, keys: keys.to_vec(), ..Append::default() };
    ns.sessions().append(id, &append, &Call::default()).await
}

/// Creates a session with the first blocks of a prefix, which are put as `cached`.
async fn filled(ns: &Namespace, id: &str, durability: Durability, prefix: u64, blocks: u64) -> Vec<Bytes> {
    let keys = payload::prefix(prefix, blocks);
    open(ns, id, durability).await;
    super::store(ns, &keys, BYTES, Durability::Cached).await;
    append(ns, id, 0, &keys).await.expect("stored blocks can be appended");
    keys
}

/// Returns the keys of all blocks of a session. All blocks must be cached.
async fn keys_of(ns: &Namespace, id: &str) -> Vec<Bytes> {
    let manifest = ns.sessions().manifest_all(id, &Call::default()).await.expect("the list of blocks can be read");
    manifest.into_iter().map(|p| p.key.expect("the block is cached")).collect()
}

async fn sweep(client: &Client) -> v1::FsckReply {
    client.admin().fsck(true, &Call::default()).await.expect("a garbage collection succeeds")
}

/// Returns a field of an error.
fn says(error: &Error, name: &str) -> String {
    let value = error.context().find(|(n, _)| *n == name).map(|(_, value)| value.to_owned());
    value.unwrap_or_else(|| panic!("the error has no field {name}: {error:?}"))
}

//! Tests of several nodes that form a cluster, with the real server.
//!
//! - `shared_cache` tests that each node finds and reads what the others have.
//! - `holders` tests reads from a node that stalls or is short of memory.
//! - `spread` tests prefixes whose pieces are on several nodes, and which node keeps them.
//! - `pooled` tests where blocks go if the turns of conversations wander between hosts.
//! - `failover` tests that clients and votes leave a node that is lost.
//! - `sessions` tests that sessions are the same on every node, and survive the loss of one.
//! - `durable` tests that durable sessions survive lost disks, and that lost copies are restored.
//! - `copies` tests that an acknowledged append has all its copies.
//! - `spill` tests that a full node finds what it has evicted on a node with free space.
//! - `connections` tests that nodes have a budget of connections apart from clients, and close idle ones.
//! - `life` tests joins, restarts and removals.
//! - `mistakes` tests that wrong removals and nodes in a crash loop cost nothing.
//! - `clocks` tests that one wrong clock deletes no session.
//! - `recovery` tests that a cluster continues after most of its voting nodes were lost.
//! - `addresses` tests that any or all nodes can return at new addresses.
//! - `folders` tests that only one copy of a data folder is a member, and never an outdated one.
//! - `strangers` tests nodes with the wrong data folder, and clients that behave like nodes.
//! - `readiness` tests that the next node may go as soon as all are ready.
//! - `restarts` tests that no call fails while nodes restart one by one.

mod addresses;
mod clocks;
mod connections;
mod copies;
mod durable;
mod failover;
mod folders;
mod holders;
mod life;
mod mistakes;
mod pooled;
mod readiness;
mod recovery;
mod restarts;
mod sessions;
mod shared_cache;
mod spill;
mod spread;
mod strangers;

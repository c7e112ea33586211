//! Feeds the product's [`Starts`], as `kvstore/node/src/cluster/witness.rs` does.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_cluster::identity::{Process, Starts, StoredMarks};
use kvkeep_core::MemberId;
use parking_lot::{Mutex, MutexGuard};

use super::server::Server;
use crate::Bug;
use crate::consensus::Signal;

const POLL: Duration = Duration::from_millis(250);

pub struct Witness {
    start: u32,
    starts: Mutex<Starts>,
    changed: Signal,
}

impl Witness {
    pub fn new(start: u32) -> Self {
        let starts = Mutex::new(Starts::new(MemberId(0), start, StoredMarks::default()));
        Self { start, starts, changed: Signal::default() }
    }

    pub fn identify(&self, member: MemberId, marks: StoredMarks) {
        *self.starts() = Starts::new(member, self.start, marks);
    }

    pub fn starts(&self) -> MutexGuard<'_, Starts> {
        self.starts.lock()
    }

    pub fn is_outdated(&self) -> bool {
        self.starts().is_outdated()
    }

    /// Lets the next decisions be made at once.
    pub fn wake(&self) {
        self.changed.set();
    }
}

/// What a server says about its process.
pub fn describe(server: &Server) -> Process {
    let mark = (server.cluster.bug != Some(Bug::UnmarkedFolders)).then_some(server.witness.starts().mark());
    Process { start: server.start, mark }
}

/// Approves the starts of other nodes, and stores the marks.
pub async fn watch(server: Arc<Server>) {
    let witness = &server.witness;
    let world = server.world();
    let Some(node) = server.node() else { return };
    let Some(log) = node.membership.clone() else { return };
    loop {
        if witness.starts().review(server.now()) {
            server.connections.wake();
        }
        let applied = log.groups.iter().map(|group| group.handle.applied()).sum();
        let is_stopping = server.is_stopping.load(Ordering::Relaxed);
        let due = witness.starts().next_write(Some(applied), is_stopping, server.now());
        if let Some(marks) = due {
            world.sleep(world.random_ms(0, 20)).await;
            server.pod.volume.folder.lock().marks = marks.clone();
            let was_member = witness.starts().is_member();
            witness.starts().written(marks, true, server.now());
            if !was_member && witness.starts().is_member() {
                world.log(|| format!("process {} is admitted as node {}", server.process, node.member));
                server.pods().disks.lock().insert(node.member, Arc::clone(&server.pod.volume.disk));
            }
            if !was_member || is_stopping {
                server.connections.wake();
            }
        }
        world.timeout(POLL, witness.changed.wait()).await;
    }
}

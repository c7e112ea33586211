//! The pods of a StatefulSet, their volumes, and the addresses at which their servers listen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use kvkeep_cluster::identity::StoredMarks;
use kvkeep_core::MemberId;
use kvkeep_core::clock::RecordedClock;
use parking_lot::Mutex;

use super::server::Server;
use crate::disk::Disk;
use crate::world::ProcessId;

/// The chart's `--join` lists this many pods.
const JOINED_PODS: usize = 3;

/// The small files of a data folder.
#[derive(Clone, Default)]
pub struct Folder {
    /// The owner of the raft log. `None`: there is no log yet.
    pub member: Option<MemberId>,
    pub join_number: Option<u64>,
    pub marks: StoredMarks,
    pub clock: Option<RecordedClock>,
}

/// Everything that a server stores.
#[derive(Default)]
pub struct Volume {
    pub disk: Arc<Disk>,
    pub folder: Mutex<Folder>,
}

impl Volume {
    pub fn snapshot(&self) -> Arc<Self> {
        Arc::new(Self { disk: Arc::new(self.disk.snapshot()), folder: Mutex::new(self.folder.lock().clone()) })
    }
}

/// What the next start of a pod's server gets.
#[derive(Clone)]
pub struct Pod {
    pub name: String,
    pub address: String,
    pub volume: Arc<Volume>,
    /// How far the wall clock of its host is ahead.
    pub clock_error_ms: Arc<AtomicI64>,
}

/// The state that Kubernetes has.
#[derive(Default)]
pub struct Pods {
    /// By ordinal.
    pub all: Mutex<Vec<Pod>>,
    /// The running servers, including those on copies of a volume.
    pub servers: Mutex<BTreeMap<ProcessId, Arc<Server>>>,
    /// The disk of the process that was last admitted as each member.
    pub disks: Mutex<BTreeMap<MemberId, Arc<Disk>>>,
    last_address: AtomicU64,
    last_process: AtomicU64,
}

impl Pods {
    pub fn get(&self, ordinal: usize) -> Pod {
        self.all.lock()[ordinal].clone()
    }

    pub fn new_address(&self) -> String {
        format!("10.0.0.{}", self.last_address.fetch_add(1, Ordering::Relaxed) + 1)
    }

    pub fn new_process(&self) -> ProcessId {
        MemberId(self.last_process.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// The addresses to which the names in `--join` resolve at present.
    pub fn join_list(&self) -> Vec<String> {
        self.all.lock().iter().take(JOINED_PODS).map(|pod| pod.address.clone()).collect()
    }

    pub fn listening_at(&self, address: &str) -> Option<Arc<Server>> {
        self.servers.lock().values().find(|server| server.pod.address == address).cloned()
    }

    /// The process that another one reaches when it calls a member.
    pub fn route(&self, from: ProcessId, to: MemberId) -> Option<ProcessId> {
        let server = self.servers.lock().get(&from).cloned()?;
        server.connections.reached(to).map(|other| other.process)
    }

    /// Breaks the cycles in which the servers refer to each other.
    pub fn clear(&self) {
        std::mem::take(&mut *self.servers.lock()).values().for_each(|server| server.connections.clear());
    }
}

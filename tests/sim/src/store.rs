//! Object storage that is slow and fails. An upload is one object, which has the whole state of its session.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;

use crate::world::World;

/// Time between the two deletions of a folder. As in the product, an upload must arrive within half of it after its last check.
pub const GRACE: Duration = Duration::from_secs(3);

/// An upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCopy {
    /// The time in its name.
    pub written: Duration,
    /// The state.
    pub session: Arc<Session>,
}

/// How the storage treats requests.
#[derive(Clone, Copy, Debug)]
pub struct StoreFaults {
    /// Requests that fail, half of them after their effect.
    pub failure_percent: u64,
    /// Longest delay in each direction.
    pub max_delay_ms: u64,
}

impl Default for StoreFaults {
    fn default() -> Self {
        Self { failure_percent: 0, max_delay_ms: 30 }
    }
}

/// The folders of all sessions.
#[derive(Default)]
pub struct ObjectStorage {
    /// The current faults.
    pub faults: Mutex<StoreFaults>,
    folders: Mutex<BTreeMap<SessionName, Vec<StoredCopy>>>,
}

impl ObjectStorage {
    /// Makes a request. It has its effect even if its node crashes.
    async fn request<T: Send + 'static>(
        self: &Arc<Self>,
        world: &Arc<World>,
        effect: impl FnOnce(&mut BTreeMap<SessionName, Vec<StoredCopy>>, Duration) -> Option<T> + Send + 'static,
    ) -> Result<T> {
        let (store, network, (answer, reply)) = (Arc::clone(self), Arc::clone(world), tokio::sync::oneshot::channel());
        world.spawn(None, async move {
            let StoreFaults { failure_percent, max_delay_ms } = *store.faults.lock();
            let fails = network.chance(failure_percent);
            network.sleep(network.random_ms(0, max_delay_ms)).await;
            let result =
                if fails && network.chance(50) { None } else { effect(&mut store.folders.lock(), network.now()) };
            network.sleep(network.random_ms(0, max_delay_ms)).await;
            drop(answer.send(result.filter(|_| !fails)));
        });
        reply
            .await
            .ok()
            .flatten()
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, "a request to the archive has failed"))
    }

    /// Returns the uploads with a name.
    pub async fn list(self: &Arc<Self>, world: &Arc<World>, name: &SessionName) -> Result<Vec<StoredCopy>> {
        let name = name.clone();
        self.request(world, move |folders, _| Some(folders.get(&name).cloned().unwrap_or_default())).await
    }

    /// Adds an upload.
    pub async fn put(self: &Arc<Self>, world: &Arc<World>, name: &SessionName, copy: StoredCopy) -> Result<()> {
        let name = name.clone();
        self.request(world, move |folders, now| {
            (now < copy.written + GRACE / 2).then(|| folders.entry(name).or_default().push(copy))
        })
        .await
    }

    /// Deletes uploads.
    pub async fn delete(
        self: &Arc<Self>,
        world: &Arc<World>,
        name: &SessionName,
        copies: Vec<StoredCopy>,
    ) -> Result<()> {
        let name = name.clone();
        let delete = move |folders: &mut BTreeMap<_, Vec<_>>, _| {
            folders.entry(name).or_default().retain(|copy| !copies.contains(copy));
            Some(())
        };
        self.request(world, delete).await
    }
}

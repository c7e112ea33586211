//! Object storage that is slow, fails, stalls, and gives wrong answers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::world::World;

/// The true time at the start of a simulation, in milliseconds since 1970.
pub const EPOCH_MS: u64 = 1_800_000_000_000;
/// An object is not denied again for this long. Nothing can tell a lasting denial from a loss.
const HONEST_FOR: Duration = Duration::from_secs(20);
/// A stalled request fails after this time.
const STALL: Duration = Duration::from_secs(10);

/// How the storage treats requests.
#[derive(Clone, Copy, Debug)]
pub struct StoreFaults {
    /// Requests that fail, half of them after their effect, and a tenth after a stall.
    pub failure_percent: u64,
    /// Listings that omit an object, and gets that deny one.
    pub lie_percent: u64,
    /// Longest delay in each direction.
    pub max_delay_ms: u64,
}

impl Default for StoreFaults {
    fn default() -> Self {
        Self { failure_percent: 0, lie_percent: 0, max_delay_ms: 10 }
    }
}

impl StoreFaults {
    /// Returns random faults.
    pub fn draw(world: &World) -> Self {
        let pick = |from: &[u64]| world.pick(from).expect("not empty");
        Self {
            failure_percent: pick(&[0, 0, 0, 3, 10, 100]),
            lie_percent: pick(&[0, 3, 20]),
            max_delay_ms: pick(&[5, 5, 30, 30, 200, 900]),
        }
    }
}

/// An object.
pub struct StoredObject {
    meta: ObjectMeta,
    bytes: Bytes,
    honest_until: Duration,
}

/// The state of the storage.
#[derive(Default)]
pub struct Bucket {
    /// The current faults.
    pub faults: StoreFaults,
    /// The objects by their paths.
    pub objects: BTreeMap<String, StoredObject>,
    /// A listing that fails is reported as empty.
    pub hides_failures: bool,
}

impl Bucket {
    fn denies(&mut self, world: &World, path: &str) -> bool {
        let object = self
            .objects
            .get_mut(path)
            .filter(|object| object.honest_until <= world.now() && world.chance(self.faults.lie_percent));
        object
            .map(|object| object.honest_until = world.now() + HONEST_FOR)
            .inspect(|()| world.log(|| format!("the storage denies {path}")))
            .is_some()
    }

    fn list(&mut self, world: &World, prefix: &str) -> Vec<ObjectMeta> {
        let within = self.objects.range(prefix.to_owned()..).take_while(|(path, _)| path.starts_with(prefix));
        let mut all: Vec<_> = within.map(|(_, object)| object.meta.clone()).collect();
        let at = if world.chance(50) { all.len().saturating_sub(1) } else { world.random(all.len() as u64) as usize };
        if all.get(at).is_some_and(|object| self.denies(world, object.location.as_ref())) {
            all.remove(at);
        }
        all
    }
}

/// A connection to the storage.
#[derive(Clone)]
pub struct ObjectStorage {
    world: Arc<World>,
    /// What it has.
    pub bucket: Arc<Mutex<Bucket>>,
}

impl ObjectStorage {
    /// An empty storage.
    pub fn new(world: &Arc<World>) -> Self {
        Self { world: Arc::clone(world), bucket: Arc::default() }
    }

    /// Sets the faults.
    pub fn set_faults(&self, faults: StoreFaults) {
        self.world.log(|| format!("the archive has {faults:?}"));
        self.bucket.lock().faults = faults;
    }

    /// Makes a request. It has its effect even if its node crashes.
    async fn request<T: Send + 'static>(
        self,
        effect: impl FnOnce(&mut Bucket, &World) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let Self { world, bucket } = self.clone();
        let (answer, reply) = tokio::sync::oneshot::channel();
        self.world.spawn(None, async move {
            let StoreFaults { failure_percent, max_delay_ms, .. } = bucket.lock().faults;
            let fails = world.chance(failure_percent);
            world.sleep(world.random_ms(0, max_delay_ms)).await;
            let result = (!fails || world.chance(50)).then(|| effect(&mut bucket.lock(), &world));
            world.sleep(if fails && world.chance(10) { STALL } else { world.random_ms(0, max_delay_ms) }).await;
            drop(answer.send(result.filter(|_| !fails)));
        });
        reply.await.ok().flatten().unwrap_or_else(|| Err(failure("the request has failed")))
    }
}

fn failure(why: &'static str) -> Error {
    Error::Generic { store: "simulation", source: why.into() }
}

#[async_trait]
impl ObjectStore for ObjectStorage {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let path = location.to_string();
        let location = location.clone();
        let bytes = Bytes::from(payload);
        let put = move |bucket: &mut Bucket, world: &World| {
            let before = bucket.objects.get(&path).map(|object| object.honest_until);
            if before.is_some() && options.mode == PutMode::Create {
                return Err(Error::AlreadyExists { path, source: "it exists".into() });
            } else if before.is_none() {
                world.log(|| format!("put {path}"));
            }
            let last_modified = (std::time::UNIX_EPOCH + Duration::from_millis(EPOCH_MS) + world.now()).into();
            let meta = ObjectMeta { location, last_modified, size: bytes.len() as u64, e_tag: None, version: None };
            bucket.objects.insert(path, StoredObject { meta, bytes, honest_until: before.unwrap_or_default() });
            Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
        };
        self.clone().request(put).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let path = location.to_string();
        let get = move |bucket: &mut Bucket, world: &World| {
            let is_denied = bucket.denies(world, &path);
            let StoredObject { meta, bytes, .. } = bucket
                .objects
                .get(&path)
                .filter(|_| !is_denied)
                .ok_or_else(|| Error::NotFound { path, source: "404".into() })?;
            let range = options
                .range
                .map_or(Ok(0..meta.size), |range| range.as_range(meta.size))
                .map_err(|_| failure("bad range"))?;
            let payload = GetResultPayload::Stream(
                stream::iter([Ok(bytes.slice(range.start as usize..range.end as usize))]).boxed(),
            );
            Ok(GetResult {
                payload,
                meta: meta.clone(),
                range,
                attributes: Default::default(),
                extensions: Default::default(),
            })
        };
        self.clone().request(get).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let storage = self.clone();
        let delete = move |path: Path| {
            storage.clone().request(|bucket, world| {
                bucket.objects.remove(path.as_ref()).inspect(|_| world.log(|| format!("deleted {path}")));
                Ok(path)
            })
        };
        locations.map_ok(delete).try_buffered(usize::MAX).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let prefix = prefix.map(|prefix| format!("{prefix}/")).unwrap_or_default();
        let hides_failures = self.bucket.lock().hides_failures;
        let hides_failures = hides_failures && prefix != "owner/";
        let listing = self.clone().request(move |bucket, world| Ok(bucket.list(world, &prefix)));
        let listing =
            listing.map(move |listing| if hides_failures { Ok(listing.unwrap_or_default()) } else { listing });
        listing.map_ok(|objects| stream::iter(objects).map(Ok)).try_flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let depth = 1 + prefix.map_or(0, |prefix| prefix.parts().count());
        let all = self.list(prefix).try_collect::<Vec<_>>().await?;
        let (objects, deeper): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|object| object.location.parts().count() == depth);
        let mut common_prefixes: Vec<Path> =
            deeper.iter().map(|object| object.location.parts().take(depth).collect()).collect();
        common_prefixes.dedup();
        Ok(ListResult { common_prefixes, objects, extensions: Default::default() })
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(failure("the archive needs no uploads in parts"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(failure("the archive needs no copies"))
    }
}

impl fmt::Debug for ObjectStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulation")
    }
}

impl fmt::Display for ObjectStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

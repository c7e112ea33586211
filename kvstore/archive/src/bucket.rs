//! The requests to object storage. The crate `object_store` signs them, and repeats those that fail.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_rate::RateBudget;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientConfigKey, GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload, RetryConfig,
};
use parking_lot::Mutex;

use crate::checked_listings::CheckedListings;
use crate::folder::{ArchiveFolder, OpenFolder};
use crate::names::{NameHash, ObjectName, ROOT, Scope};
use crate::pages::{ListedObject, Listing};
use crate::runtime::{Precaution, Runtime};

/// How often a failed request is repeated. The pauses grow from 100 ms on.
const MAX_RETRIES: usize = 5;
/// A request is not repeated after this time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit of `object_store` for a whole request, which is the same for all sizes. The next three limits take its place.
const NO_TIMEOUT: (ClientConfigKey, &str) = (ClientConfigKey::Timeout, "1day");
/// Any request but a put fails if nothing arrives for this long.
const READ_TIMEOUT: (ClientConfigKey, &str) = (ClientConfigKey::ReadTimeout, "30s");
/// A put gets this time, and the time for its bytes at [`MIN_PUT_BYTES_PER_S`].
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
/// At this speed, the put of a full object still ends within the default grace time.
const MIN_PUT_BYTES_PER_S: u64 = 64 << 10;
/// A small request without an answer is sent again after each of these times, and the first answer counts.
const STALLED_AFTER: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(4)];
/// Maximum size of a small request or of its answer.
const SMALL_BYTES: u64 = 256 << 10;
/// The directory buckets of S3 Express have this suffix.
const EXPRESS_SUFFIX: &str = "--x-s3";
/// Object stores return this many names for one request.
pub(crate) const LIST_PAGE: usize = 1000;
/// Bytes that are read from a file at a time.
const FILE_CHUNK_BYTES: usize = 1 << 20;
/// The address at which a cloud gives credentials to its machines. It is the last place at which `object_store` looks.
const METADATA_SERVICE: &str = "169.254.169.254";
/// Longest cause in an error, in characters.
const MAX_CAUSE: usize = 400;

/// The schemes that [`cloud_store`] knows.
const SCHEMES: [&str; 3] = ["s3", "gs", "az"];
const URL_FORMS: &str = "it must be s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH, or an absolute path. \
                         AWS_ENDPOINT names another S3 server";

fn bad_url(cause: &dyn std::fmt::Display) -> Error {
    Error::new(ErrorKind::Config, "archive.url (--archive) cannot be used").with("cause", without_secrets(cause))
}

/// Returns the path of an archive in a folder.
fn folder_of(url: &str) -> Option<&str> {
    Some(url.strip_prefix("file://").unwrap_or(url)).filter(|path| path.starts_with('/'))
}

/// Returns the scheme, the bucket and the path of an archive in object storage.
fn split_url(url: &str) -> Result<(&str, &str, &str)> {
    let parts = url.split_once("://").filter(|(scheme, _)| SCHEMES.contains(scheme) && !url.contains(['?', '@']));
    let (scheme, rest) = parts.ok_or_else(|| bad_url(&URL_FORMS))?;
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    Ok((scheme, bucket, path))
}

/// Checks the form of a URL, without touching the storage or looking for credentials.
pub(crate) fn check_url(url: &str) -> Result<()> {
    if folder_of(url).is_some() { Ok(()) } else { split_url(url).map(drop) }
}

/// Who waits for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Nobody. It counts towards `archive.requests_per_s`.
    Background,
    /// An operator's command, which may read the whole archive. It counts as well, and tries all unreadable objects again.
    Operator,
    /// A call for one session.
    Client,
}

/// The traffic of this node since its start.
#[derive(Debug, Default)]
pub struct BucketTraffic {
    /// Requests, without their repetitions.
    pub requests: AtomicU64,
    /// Requests that have failed in all their attempts.
    pub failed_requests: AtomicU64,
    /// Bytes that were written.
    pub written_bytes: AtomicU64,
    /// Bytes that were read.
    pub read_bytes: AtomicU64,
    /// Objects that were deleted.
    pub deleted_objects: AtomicU64,
    /// Objects in which a read has found damage.
    pub damaged_objects: AtomicU64,
}

/// The storage of the archive: a path in a bucket, or a folder.
pub struct ArchiveBucket {
    /// For a folder, this only reads objects. Its writes would create a folder that has vanished.
    store: Arc<dyn ObjectStore>,
    /// The same storage without [`READ_TIMEOUT`], because nothing arrives while a put is sent.
    writer: Arc<dyn ObjectStore>,
    folder: Option<ArchiveFolder>,
    /// Listings are sorted, and can begin at any path.
    lists_ranges: bool,
    budget: RateBudget,
    pub(crate) runtime: Runtime,
    is_read_only: AtomicBool,
    /// Counters since the start.
    pub traffic: BucketTraffic,
    failure: Mutex<Option<Error>>,
}

impl ArchiveBucket {
    /// Prepares the requests, but makes none. For an archive in a folder, the file `record` notes that this node has used it.
    ///
    /// # Errors
    /// `Config`.
    pub fn open(url: &str, requests_per_s: u32, record: &std::path::Path) -> Result<Self> {
        let bad = bad_url;
        let folder = folder_of(url)
            .map(|path| ArchiveFolder::open(path.as_ref(), record).map_err(|e| bad(&e).with("path", path)));
        let folder = folder.transpose()?;
        let connect = |timeouts: &[(ClientConfigKey, &str)]| -> Result<Arc<dyn ObjectStore>> {
            if let Some(folder) = &folder {
                let path = Path::from_absolute_path(&folder.path).map_err(|e| bad(&e))?;
                return Ok(Arc::new(PrefixStore::new(LocalFileSystem::new(), path)));
            }
            let (scheme, bucket, path) = split_url(url)?;
            let store = cloud_store(scheme, bucket, timeouts).ok_or_else(|| bad(&URL_FORMS))?;
            let store = store.map_err(|e| bad(&first_cause(&e)))?;
            Ok(Arc::new(PrefixStore::new(store, Path::parse(path).map_err(|e| bad(&e))?)))
        };
        let plain = Self::of_store(connect(&[NO_TIMEOUT, READ_TIMEOUT])?, requests_per_s, Runtime::default());
        Ok(Self { writer: connect(&[NO_TIMEOUT])?, lists_ranges: !url.contains(EXPRESS_SUFFIX), folder, ..plain })
    }

    /// Uses any object store.
    pub fn of_store(store: Arc<dyn ObjectStore>, requests_per_s: u32, runtime: Runtime) -> Self {
        Self {
            writer: Arc::clone(&store),
            store,
            lists_ranges: true,
            folder: None,
            budget: RateBudget::new(requests_per_s.into()),
            runtime,
            is_read_only: AtomicBool::new(false),
            traffic: BucketTraffic::default(),
            failure: Mutex::default(),
        }
    }

    /// Refuses all puts and deletions but those of heartbeats, or allows them again.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.is_read_only.store(is_read_only, Ordering::Relaxed);
    }

    pub(crate) async fn begin_write(&self, urgency: Urgency) -> Result<()> {
        self.wait_unless_urgent(urgency).await;
        let message = "this cluster does not own the archive, so it only reads: see `kvkeep archive status`";
        if self.is_read_only.load(Ordering::Relaxed) {
            Err(Error::new(ErrorKind::Unavailable, message))
        } else {
            Ok(())
        }
    }

    /// Sends a small request, and again if it stalls. A file system gains nothing from that.
    async fn insisting<T, F: Future<Output = T>>(&self, request: impl Fn() -> F) -> T {
        let mut attempts = FuturesUnordered::from_iter([request()]);
        for patience in if self.folder.is_none() { &STALLED_AFTER[..] } else { &[] } {
            if let Some(Some(answer)) = self.runtime.timeout(*patience, attempts.next()).await {
                return answer;
            }
            attempts.push(request());
        }
        attempts.next().await.expect("a request is running")
    }

    /// Runs a request on the archive's folder.
    async fn in_folder<T: Send + 'static>(
        &self,
        folder: &ArchiveFolder,
        work: impl FnOnce(&OpenFolder) -> T + Send + 'static,
    ) -> Result<T> {
        let folder = folder.clone();
        let result = self.runtime.blocking(move || folder.request(work)).await?;
        result.inspect_err(|error| *self.failure.lock() = Some(error.clone()))
    }

    /// Decides whose fault a failed read is. If the storage answers another request, the result is a refusal of that one object,
    /// with the kind `Unavailable`. Stores have too many ways to say that an object is cold or forbidden for a list of their codes.
    pub(crate) async fn blame(&self, error: Error) -> Error {
        let is_overload = error.context().iter().any(|(_, value)| ["SlowDown", "ServerBusy"].contains(&&**value));
        if error.kind() != ErrorKind::Io
            || is_overload
            || self.list(&format!("{ROOT}/probe"), Urgency::Background).await.is_err()
        {
            return error;
        }
        let message =
            "the storage refuses to read an object of the archive: check its storage class and its access rights";
        let refusal = Error::new(ErrorKind::Unavailable, message);
        error.context().iter().fold(refusal, |refusal, (name, value)| refusal.with(name, value))
    }

    /// Returns the error of the last request, if it has failed.
    pub fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }

    /// Waits until the budget allows one more request.
    pub(crate) async fn wait_for_budget(&self) {
        self.runtime.spend(&self.budget, 1).await;
    }

    pub(crate) async fn wait_unless_urgent(&self, urgency: Urgency) {
        if urgency != Urgency::Client {
            self.wait_for_budget().await;
        }
    }

    /// Writes an object. After a failure, it may exist all the same.
    pub(crate) async fn put(&self, path: &str, pieces: Vec<impl Into<Bytes>>) -> Result<()> {
        self.begin_write(Urgency::Background).await?;
        self.traffic.written_bytes.fetch_add(self.put_at_once(path, pieces).await?, Ordering::Relaxed);
        Ok(())
    }

    /// As [`Self::put`], whatever the budget and the owner. Returns the size, which does not count as traffic.
    pub(crate) async fn put_at_once(&self, path: &str, pieces: Vec<impl Into<Bytes>>) -> Result<u64> {
        let pieces: Vec<Bytes> = pieces.into_iter().map(Into::into).collect();
        let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
        if let Some(folder) = &self.folder {
            let name = path.to_owned();
            let put = self.in_time(bytes, self.in_folder(folder, move |open| open.put(&name, &pieces)));
            return self.count(put.await??.map_err(|e| folder_error(path, &e))).map(|()| bytes);
        }
        let (store, path, payload) = (Arc::clone(&self.writer), Path::from(path), PutPayload::from_iter(pieces));
        let result = if bytes <= SMALL_BYTES {
            self.in_time(bytes, self.insisting(|| store.put(&path, payload.clone()))).await?
        } else {
            let mut put = Box::pin(async move { store.put(&path, payload).await });
            // The first step of a request to S3 hashes the payload. That would stop a thread of the runtime for 20 ms.
            match self.runtime.blocking(move || ((&mut put).now_or_never(), put)).await? {
                (Some(result), _) => result,
                (None, put) => self.in_time(bytes, put).await?,
            }
        };
        self.count(result)?;
        Ok(bytes)
    }

    async fn in_time<T>(&self, bytes: u64, put: impl Future<Output = T>) -> Result<T> {
        let limit = PUT_TIMEOUT + Duration::from_secs(bytes / MIN_PUT_BYTES_PER_S);
        let late = || std::io::Error::other(format!("a put of {bytes} bytes took longer than {} s", limit.as_secs()));
        self.runtime.timeout(limit, put).await.map_or_else(|| self.count(Err(late())), Ok)
    }

    /// Writes an object unless it exists, and returns whether it did. A store without conditional writes always does.
    pub(crate) async fn create(&self, path: &str, bytes: Vec<u8>) -> Result<bool> {
        use object_store::Error::{AlreadyExists, NotImplemented};
        if let Some(folder) = &self.folder {
            let name = path.to_owned();
            let create = self.in_time(0, self.in_folder(folder, move |open| open.create(&name, bytes.into())));
            return self.count(create.await??.map_err(|e| folder_error(path, &e)));
        }
        let is_unsupported = |error: &object_store::Error| {
            matches!(error, NotImplemented { .. }) || error.to_string().contains("501 Not Implemented")
        };
        let location = Path::from(path);
        match self.in_time(0, self.writer.put_opts(&location, bytes.clone().into(), PutMode::Create.into())).await? {
            Err(AlreadyExists { .. }) => self.answered(false),
            Err(error) if is_unsupported(&error) => self.put_at_once(path, vec![bytes]).await.map(|_| true),
            result => self.count(result).map(|_| true),
        }
    }

    /// Asks once whether an empty object exists.
    pub(crate) async fn exists(&self, path: &str, urgency: Urgency) -> Result<bool> {
        self.wait_unless_urgent(urgency).await;
        if self.folder.is_some() {
            return self.is_listed(path).await;
        }
        let location = Path::from(path);
        match self.insisting(|| self.store.get(&location)).await {
            Err(e) if is_missing(&e) => self.answered(false),
            found => self.count(found).map(|_| true),
        }
    }

    /// Begins to read an object, or a range of it. The error is `Expired` if the object does not exist, which a listing must
    /// confirm, because stores and proxies sometimes deny an object that they have.
    pub(crate) async fn get(self: &Arc<Self>, path: &str, range: Option<Range<u64>>) -> Result<Download> {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        let location = Path::from(path);
        let request = || async {
            let mut got = self.store.get_opts(&location, options.clone()).await?;
            // An answer can also stall after its headers.
            if let GetResultPayload::Stream(chunks) = &mut got.payload
                && got.range.end - got.range.start <= SMALL_BYTES
            {
                *chunks = futures_util::stream::iter(chunks.by_ref().try_collect::<Vec<_>>().await?).map(Ok).boxed();
            }
            object_store::Result::<_>::Ok(got)
        };
        let got = match self.insisting(request).await {
            Err(e) if is_missing(&e) => {
                // Prefixes can be computed again, and their folder in a bucket is too large to list for each of them.
                let is_prefix = ObjectName::parse(path).is_some_and(|name| name.copy.is_prefixes());
                let is_believed = is_prefix && self.folder.is_none();
                if is_believed || self.runtime.omits(Precaution::SecondObservation) || !self.is_listed(path).await? {
                    Ok(None)
                } else {
                    self.traffic.requests.fetch_add(1, Ordering::Relaxed);
                    self.insisting(request).await.map(Some)
                }
            }
            got => got.map(Some),
        };
        let got =
            self.count(got)?.ok_or_else(|| Error::new(ErrorKind::Expired, "an object was deleted from the archive"))?;
        let chunks = match got.payload {
            GetResultPayload::File(file, _) => file_chunks(file, got.range),
            GetResultPayload::Stream(chunks) => chunks,
        };
        Ok(Download { bucket: Arc::clone(self), chunks, rest: Bytes::new(), object_bytes: got.meta.size })
    }

    /// Returns whether the folder of a path contains that object.
    pub(crate) async fn is_listed(&self, path: &str) -> Result<bool> {
        if let Some(folder) = &self.folder {
            let path = path.to_owned();
            return self.count(self.in_folder(folder, move |open| open.exists(&path)).await?);
        }
        let folder = path.rsplit_once('/').map(|(folder, _)| Path::from(folder));
        let listing = self.count(self.insisting(|| self.store.list_with_delimiter(folder.as_ref())).await)?;
        Ok(listing.objects.iter().any(|object| object.location.as_ref() == path))
    }

    /// Returns all objects in a folder.
    pub(crate) async fn list(&self, folder: &str, urgency: Urgency) -> Result<Vec<ListedObject>> {
        Ok(self.list_page(folder, Listing::new(None, usize::MAX), urgency).await?.whole()?.objects)
    }

    /// Returns the objects that either of two listings has, in order. Nothing else reveals a listing that is incomplete.
    pub(crate) async fn list_twice(&self, folder: &str, urgency: Urgency) -> Result<Vec<ListedObject>> {
        let (first, second) =
            futures_util::future::try_join(self.list(folder, urgency), self.list(folder, urgency)).await?;
        Ok(if self.runtime.omits(Precaution::SecondObservation) { first } else { ListedObject::union(first, second) })
    }

    /// Fills a page with the objects in a folder. It goes on after an unreadable subfolder.
    pub(crate) async fn list_page(&self, folder: &str, mut page: Listing, urgency: Urgency) -> Result<Listing> {
        if let Some(root) = &self.folder {
            self.wait_unless_urgent(urgency).await;
            let path = folder.to_owned();
            let page = self.in_folder(root, move |open| open.list(path, page)).await?;
            if let Some((_, cause)) = page.unlisted.iter().find(|(path, _)| path == ROOT) {
                return Err(self.failed(cause));
            }
            return self.answered(page);
        }
        let (folder, start, mut unsorted) = (Path::from(folder), page.start.as_deref().map(Path::from), Vec::new());
        let begin = || async {
            let mut objects = match &start {
                Some(start) => self.store.list_with_offset(Some(&folder), start),
                None => self.store.list(Some(&folder)),
            };
            object_store::Result::<_>::Ok((objects.try_next().await?, objects))
        };
        self.wait_unless_urgent(urgency).await;
        let (mut next, mut objects) = self.count(self.insisting(begin).await)?;
        let invalid = |why| Err(self.failed(&std::io::Error::other(why)));
        for count in 1usize.. {
            let Some(object) = next else { break };
            if !object.location.prefix_matches(&folder) {
                return invalid("the storage has answered a listing with objects of another folder");
            }
            let stored_ms = object.last_modified.timestamp_millis().max(0) as u64;
            let object = ListedObject { path: object.location.into(), bytes: object.size, stored_ms };
            if self.lists_ranges {
                page.push(object)
            } else {
                unsorted.push(object)
            }
            if page.is_full {
                break;
            }
            next = if count.is_multiple_of(LIST_PAGE) {
                self.wait_unless_urgent(urgency).await;
                self.count(objects.try_next().await)?
            } else {
                objects.try_next().await.map_err(|e| self.failed(&e))?
            };
        }
        unsorted.sort_unstable();
        for object in unsorted {
            if !page.is_full {
                page.push(object);
            }
        }
        if page.is_unsorted && (page.is_full || start.is_some()) {
            return invalid("the storage does not sort its listings, so they cannot be read in pages");
        }
        page.objects.sort();
        Ok(page)
    }

    /// Returns the namespaces that have a folder, in order.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn namespaces(&self) -> Result<Vec<NameHash>> {
        self.wait_for_budget().await;
        let paths: Vec<String> = match &self.folder {
            Some(folder) => self.in_folder(folder, OpenFolder::subfolders).await?.map_err(|e| self.failed(&e))?,
            None => {
                let listing = self.count(self.store.list_with_delimiter(Some(&Path::from(ROOT))).await)?;
                listing.common_prefixes.into_iter().map(String::from).collect()
            }
        };
        let mut all: Vec<_> = paths.iter().filter_map(|path| Some(Scope::parse(path)?.namespace)).collect();
        all.sort_unstable();
        Ok(all)
    }

    /// Deletes objects, also if they do not exist. An object that cannot be deleted does not keep the others.
    pub(crate) async fn delete(&self, paths: &[String]) -> Result<()> {
        let mut result = Ok(());
        // S3 deletes a page with one request.
        for page in paths.chunks(LIST_PAGE) {
            self.begin_write(Urgency::Background).await?;
            let results = self.delete_page(page).await?;
            let has_progress = results.iter().any(Result::is_ok);
            let failure = results.into_iter().find_map(|result| result.err().filter(|e| !is_missing(e)));
            match self.count(failure.map_or(Ok(()), Err)) {
                Err(error) if !has_progress => return Err(error),
                deleted => result = result.and(deleted),
            }
        }
        result
    }

    async fn delete_page(&self, paths: &[String]) -> Result<Vec<object_store::Result<()>>> {
        if let Some(folder) = &self.folder {
            let names = paths.to_vec();
            let results = self.in_folder(folder, move |open| open.delete(&names)).await?.into_iter().zip(paths);
            return Ok(results.map(|(result, path)| result.map_err(|e| folder_error(path, &e))).collect());
        }
        let paths: Vec<_> = paths.iter().map(|path| Ok(Path::from(&**path))).collect();
        Ok(self.store.delete_stream(futures_util::stream::iter(paths).boxed()).map_ok(drop).collect().await)
    }

    /// Deletes a folder of a file system, with the files of uploads that a crash has interrupted. No listing has these.
    pub(crate) async fn delete_folder(&self, path: &str) -> Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let path = path.to_owned();
        self.in_folder(folder, move |open| open.delete_folder(&path)).await?.map_err(|e| self.failed(&e))
    }

    fn count<T>(&self, result: std::result::Result<T, impl std::error::Error + 'static>) -> Result<T> {
        self.traffic.requests.fetch_add(1, Ordering::Relaxed);
        match result {
            Ok(value) => {
                *self.failure.lock() = None;
                Ok(value)
            }
            Err(e) => Err(self.failed(&e)),
        }
    }

    /// Counts a request that has succeeded.
    fn answered<T>(&self, value: T) -> Result<T> {
        self.count(object_store::Result::<T>::Ok(value))
    }

    fn failed(&self, cause: &(dyn std::error::Error + 'static)) -> Error {
        self.traffic.failed_requests.fetch_add(1, Ordering::Relaxed);
        let error = request_error(cause);
        *self.failure.lock() = Some(error.clone());
        error
    }
}

/// The bytes of an object while they arrive.
pub(crate) struct Download {
    bucket: Arc<ArchiveBucket>,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    rest: Bytes,
    /// Size of the whole object.
    pub object_bytes: u64,
}

impl Download {
    /// Replaces the contents of `into` by the next `len` bytes.
    pub async fn read(&mut self, len: usize, into: &mut Vec<u8>) -> Result<()> {
        into.clear();
        into.reserve(len);
        while into.len() < len {
            if self.rest.is_empty() {
                let chunk = self
                    .chunks
                    .next()
                    .await
                    .ok_or_else(|| self.bucket.failed(&std::io::Error::from(std::io::ErrorKind::UnexpectedEof)))?;
                self.rest = chunk.map_err(|e| self.bucket.failed(&e))?;
                self.bucket.traffic.read_bytes.fetch_add(self.rest.len() as u64, Ordering::Relaxed);
            }
            into.extend_from_slice(&self.rest.split_to(self.rest.len().min(len - into.len())));
        }
        Ok(())
    }
}

/// `None`: the scheme is unknown.
fn cloud_store(
    scheme: &str,
    bucket: &str,
    timeouts: &[(ClientConfigKey, &str)],
) -> Option<object_store::Result<Arc<dyn ObjectStore>>> {
    fn shared(store: impl ObjectStore) -> Arc<dyn ObjectStore> {
        Arc::new(store)
    }
    kvkeep_tls::install_provider();
    let retry = RetryConfig { max_retries: MAX_RETRIES, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let timeouts = timeouts.iter().copied();
    Some(match scheme {
        "s3" => {
            let builder = timeouts.fold(AmazonS3Builder::from_env(), |builder, (key, value)| {
                builder.with_config(AmazonS3ConfigKey::Client(key), value)
            });
            let builder = if bucket.ends_with(EXPRESS_SUFFIX) { builder.with_s3_express(true) } else { builder };
            check_endpoint(&builder)
                .and_then(|()| {
                    builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(CheckedListings).build()
                })
                .map(shared)
        }
        "gs" => timeouts
            .fold(GoogleCloudStorageBuilder::from_env(), |builder, (key, value)| {
                builder.with_config(GoogleConfigKey::Client(key), value)
            })
            .with_bucket_name(bucket)
            .with_retry(retry)
            .with_http_connector(CheckedListings)
            .build()
            .map(shared),
        "az" => timeouts
            .fold(MicrosoftAzureBuilder::from_env(), |builder, (key, value)| {
                builder.with_config(AzureConfigKey::Client(key), value)
            })
            .with_container_name(bucket)
            .with_retry(retry)
            .with_http_connector(CheckedListings)
            .build()
            .map(shared),
        _ => return None,
    })
}

/// Checks the endpoint of S3. `object_store` would panic in the first request, or fail without a reason.
fn check_endpoint(builder: &AmazonS3Builder) -> object_store::Result<()> {
    let allows_http = builder.get_config_value(&AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp));
    let allows_http =
        allows_http.is_some_and(|value| ["true", "1", "on", "yes", "y"].contains(&&*value.to_lowercase()));
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let Some(endpoint) = endpoints.iter().find_map(|key| builder.get_config_value(key)) else { return Ok(()) };
    let url = reqwest::Url::parse(&endpoint).ok().filter(|_| !endpoint.contains(char::is_whitespace));
    let why = match url.as_ref().map(reqwest::Url::scheme) {
        Some("https") => return Ok(()),
        Some("http") if allows_http => return Ok(()),
        Some("http") => "AWS_ENDPOINT has no TLS: use https://, or set AWS_ALLOW_HTTP=true",
        _ => "AWS_ENDPOINT must be a URL such as https://HOST:PORT",
    };
    Err(object_store::Error::Generic { store: "S3", source: why.into() })
}

/// Reads a range of a file. `object_store` would switch threads for each 8 KiB.
#[expect(clippy::disallowed_methods, reason = "the simulation has no files")]
fn file_chunks(file: std::fs::File, range: Range<u64>) -> BoxStream<'static, object_store::Result<Bytes>> {
    let file = Arc::new(file);
    let read = move |at: u64| {
        let (file, mut chunk) = (Arc::clone(&file), vec![0; FILE_CHUNK_BYTES.min((range.end - at) as usize)]);
        let read =
            move || std::os::unix::fs::FileExt::read_exact_at(&*file, &mut chunk, at).map(|()| Bytes::from(chunk));
        async move { tokio::task::spawn_blocking(read).await? }
    };
    let failed = |e: std::io::Error| object_store::Error::Generic { store: "folder", source: e.into() };
    futures_util::stream::iter(range.clone().step_by(FILE_CHUNK_BYTES)).then(read).map_err(failed).boxed()
}

fn folder_error(path: &str, cause: &std::io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "folder", source: format!("{path}: {cause}").into() }
}

fn is_missing(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
}

/// Describes a failed request with its most useful fact first: the error code of the server, or else the first cause.
fn request_error(cause: &(dyn std::error::Error + 'static)) -> Error {
    let (text, root) = (cause.to_string(), first_cause(cause));
    let code = text.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
    let message = if text.contains(METADATA_SERVICE) {
        "the archive has no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the variables of your storage"
    } else {
        "a request to the archive has failed: check archive.url, the credentials and the network"
    };
    let why = code.map_or_else(|| without_secrets(&root), |code| without_secrets(&code));
    Error::new(ErrorKind::Io, message)
        .with("why", why)
        .with("request", without_secrets(&text.split('<').next().unwrap_or_default()))
}

fn first_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error)
}

/// Removes the queries of URLs, because they can have a signature.
fn without_secrets(cause: &dyn std::fmt::Display) -> String {
    let text = cause.to_string();
    let words = text
        .split_whitespace()
        .map(|word| word.split_once('?').filter(|(url, _)| url.contains("://")).map_or(word, |(url, _)| url));
    words.collect::<Vec<_>>().join(" ").chars().take(MAX_CAUSE).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_no_signature_of_a_url() {
        assert_eq!(
            without_secrets(&"GET https://host/path?sig=secret in 1 s\nWhy?"),
            "GET https://host/path in 1 s Why?"
        );
    }

    #[test]
    fn an_endpoint_without_a_scheme_or_without_tls_is_refused() {
        let check = |endpoint, allows_http| {
            check_endpoint(&AmazonS3Builder::new().with_endpoint(endpoint).with_allow_http(allows_http)).is_ok()
        };
        assert!(check("https://host", false) && check("http://host:9000", true));
        assert!(!check("http://host", false) && !check("127.0.0.1:9000", true) && !check("localhost:9000", true));
    }

    #[test]
    fn a_url_of_another_form_is_refused_with_the_permitted_forms() {
        for url in ["folder", "ftp://host/path", "s3://user:secret@bucket", "az://container?sig=secret"] {
            let error = ArchiveBucket::open(url, 1, "unused".as_ref()).err().unwrap().to_string();
            assert!(error.contains("s3://BUCKET/PATH") && !error.contains("secret"), "{error}");
        }
    }
}

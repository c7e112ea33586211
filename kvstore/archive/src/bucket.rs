//! The requests to object storage. The crate `object_store` signs them, and repeats those that fail.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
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
    ClientConfigKey, GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt as _, PutPayload, RetryConfig,
};
use parking_lot::Mutex;

use crate::checked_listings::CheckedListings;
use crate::folder::ArchiveFolder;
use crate::names::{NameHash, ObjectName, ROOT, Scope};
use crate::pages::Listing;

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
}

/// The storage of the archive: a path in a bucket, or a folder.
pub struct ArchiveBucket {
    store: Arc<dyn ObjectStore>,
    /// The same storage without [`READ_TIMEOUT`], because nothing arrives while a put is sent.
    writer: Arc<dyn ObjectStore>,
    folder: Option<ArchiveFolder>,
    /// Listings are sorted, and can begin at any path.
    lists_ranges: bool,
    budget: RateBudget,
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
                return Ok(Arc::new(PrefixStore::new(LocalFileSystem::new().with_fsync(true), path)));
            }
            let (scheme, bucket, path) = split_url(url)?;
            let store = cloud_store(scheme, bucket, timeouts).ok_or_else(|| bad(&URL_FORMS))?;
            let store = store.map_err(|e| bad(&first_cause(&e)))?;
            Ok(Arc::new(PrefixStore::new(store, Path::parse(path).map_err(|e| bad(&e))?)))
        };
        Ok(Self {
            store: connect(&[NO_TIMEOUT, READ_TIMEOUT])?,
            writer: connect(&[NO_TIMEOUT])?,
            // The directory buckets of S3 Express have this suffix.
            lists_ranges: !url.contains("--x-s3"),
            folder,
            budget: RateBudget::new(requests_per_s.into()),
            traffic: BucketTraffic::default(),
            failure: Mutex::default(),
        })
    }

    async fn check_mounted(&self) -> Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        folder.check_mounted().await.inspect_err(|error| *self.failure.lock() = Some(error.clone()))
    }

    /// Decides whose fault a failed read is. If the storage answers another request, the result is a refusal of that one object,
    /// with the kind `Unavailable`. Stores have too many ways to say that an object is cold or forbidden for a list of their codes.
    pub(crate) async fn blame(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::Io || self.list(&format!("{ROOT}/probe"), Urgency::Background).await.is_err() {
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
        self.budget.spend(1).await;
    }

    pub(crate) async fn wait_unless_urgent(&self, urgency: Urgency) {
        if urgency != Urgency::Client {
            self.wait_for_budget().await;
        }
    }

    /// Writes an object. After a failure, it may exist all the same.
    pub(crate) async fn put(&self, path: &str, pieces: Vec<impl Into<Bytes>>) -> Result<()> {
        self.wait_for_budget().await;
        self.check_mounted().await?;
        let payload: PutPayload = pieces.into_iter().map(Into::<Bytes>::into).collect();
        let (store, path, bytes) = (Arc::clone(&self.writer), Path::from(path), payload.content_length());
        let mut put = Box::pin(async move { store.put(&path, payload).await });
        // The first step of a request to S3 hashes the payload. That would stop a thread of the runtime for 20 ms.
        let first_step = tokio::task::spawn_blocking(move || ((&mut put).now_or_never(), put));
        let result = match first_step.await.map_err(|_| stopping())? {
            (Some(result), _) => result,
            (None, put) => {
                let limit = PUT_TIMEOUT + Duration::from_secs(bytes as u64 / MIN_PUT_BYTES_PER_S);
                let late = |_| object_store::Error::Generic {
                    store: "archive",
                    source: format!("a put of {bytes} bytes took longer than {} s", limit.as_secs()).into(),
                };
                tokio::time::timeout(limit, put).await.map_err(late).and_then(|result| result)
            }
        };
        self.count(result)?;
        self.traffic.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Begins to read an object, or a range of it. The error is `Expired` if the object does not exist, which a listing must
    /// confirm, because stores and proxies sometimes deny an object that they have.
    pub(crate) async fn get(self: &Arc<Self>, path: &str, range: Option<Range<u64>>) -> Result<Download> {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        let location = Path::from(path);
        let got = match self.store.get_opts(&location, options.clone()).await {
            Err(e) if is_missing(&e) => {
                self.check_mounted().await?;
                // Prefixes can be computed again, and their folder is too large to list for each of them.
                let is_prefix = ObjectName::parse(path).is_some_and(|name| name.copy.is_prefixes());
                if is_prefix || !self.is_listed(path).await? {
                    Ok(None)
                } else {
                    self.traffic.requests.fetch_add(1, Ordering::Relaxed);
                    self.store.get_opts(&location, options).await.map(Some)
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
            return tokio::fs::try_exists(folder.path.join(path)).await.map_err(|e| self.failed(&e));
        }
        let folder = path.rsplit_once('/').map(|(folder, _)| Path::from(folder));
        let listing = self.count(self.store.list_with_delimiter(folder.as_ref()).await)?;
        Ok(listing.objects.iter().any(|object| object.location.as_ref() == path))
    }

    /// Returns path and size of all objects in a folder.
    pub(crate) async fn list(&self, folder: &str, urgency: Urgency) -> Result<Vec<(String, u64)>> {
        let listing = self.list_page(folder, Listing::new(None, usize::MAX), urgency).await?;
        listing.unlisted.first().map_or(Ok(listing.objects), |(path, cause)| Err(unlisted(path, cause)))
    }

    /// Fills a page with the objects in a folder. It goes on after an unreadable subfolder.
    pub(crate) async fn list_page(&self, folder: &str, mut page: Listing, urgency: Urgency) -> Result<Listing> {
        if let Some(root) = &self.folder {
            self.wait_unless_urgent(urgency).await;
            self.check_mounted().await?;
            let (file, path) = (root.path.join(folder), folder.to_owned());
            let walk = tokio::task::spawn_blocking(move || {
                page.walk(&file, path);
                page
            });
            let page = walk.await.map_err(|_| stopping())?;
            if let Some((_, cause)) = page.unlisted.iter().find(|(path, _)| path == ROOT) {
                return Err(self.failed(cause));
            }
            self.check_mounted().await?;
            return self.count(Ok(page));
        }
        let (folder, mut unsorted) = (Path::from(folder), Vec::new());
        let mut objects = match page.start() {
            Some(start) => self.store.list_with_offset(Some(&folder), &Path::from(start)),
            None => self.store.list(Some(&folder)),
        };
        for count in 0usize.. {
            let next = if count.is_multiple_of(LIST_PAGE) {
                self.wait_unless_urgent(urgency).await;
                self.count(objects.try_next().await)?
            } else {
                objects.try_next().await.map_err(|e| self.failed(&e))?
            };
            match next {
                Some(object) if self.lists_ranges => page.push(object.location.into(), object.size),
                Some(object) => unsorted.push((String::from(object.location), object.size)),
                None => break,
            }
            if page.is_full {
                break;
            }
        }
        unsorted.sort_unstable();
        for (path, bytes) in unsorted {
            if !page.is_full {
                page.push(path, bytes);
            }
        }
        Ok(page)
    }

    /// Returns the namespaces that have a folder, in order.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn namespaces(&self) -> Result<Vec<NameHash>> {
        self.wait_for_budget().await;
        self.check_mounted().await?;
        let paths: Vec<String> = match &self.folder {
            Some(folder) => folder.subfolders().await.map_err(|e| self.failed(&e))?,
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
            self.wait_for_budget().await;
            self.check_mounted().await?;
            let page: Vec<_> = page.iter().map(|path| Ok(Path::from(&**path))).collect();
            let results: Vec<_> = self.store.delete_stream(futures_util::stream::iter(page).boxed()).collect().await;
            let has_progress = results.iter().any(Result::is_ok);
            let failure = results.into_iter().find_map(|result| result.err().filter(|e| !is_missing(e)));
            match self.count(failure.map_or(Ok(()), Err)) {
                Err(error) if !has_progress => return Err(error),
                deleted => result = result.and(deleted),
            }
        }
        if let Some(folder) = &self.folder {
            folder.delete_emptied(paths).await;
        }
        result
    }

    /// Deletes a folder of a file system, with the files of uploads that a crash has interrupted. No listing has these.
    pub(crate) async fn delete_folder(&self, path: &str) -> Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        match tokio::fs::remove_dir_all(folder.path.join(path)).await {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(self.failed(&e)),
            _ => Ok(()),
        }
    }

    fn count<T>(&self, result: object_store::Result<T>) -> Result<T> {
        self.traffic.requests.fetch_add(1, Ordering::Relaxed);
        match result {
            Ok(value) => {
                *self.failure.lock() = None;
                Ok(value)
            }
            Err(e) => Err(self.failed(&e)),
        }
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
    // This fails if a provider is installed already.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let retry = RetryConfig { max_retries: MAX_RETRIES, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let timeouts = timeouts.iter().copied();
    Some(match scheme {
        "s3" => {
            let builder = timeouts.fold(AmazonS3Builder::from_env(), |builder, (key, value)| {
                builder.with_config(AmazonS3ConfigKey::Client(key), value)
            });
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

fn is_missing(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
}

/// The error for a subfolder that cannot be listed.
pub(crate) fn unlisted(path: &str, cause: &std::io::Error) -> Error {
    let message = "a folder of the archive cannot be listed: check its access rights";
    Error::new(ErrorKind::Unavailable, message).with("path", path).with("cause", cause)
}

pub(crate) fn stopping() -> Error {
    Error::new(ErrorKind::Unavailable, "this node is stopping")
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

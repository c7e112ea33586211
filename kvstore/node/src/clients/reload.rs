//! Reads the tokens file, the TLS certificate and the authorities again when they have changed, and at SIGHUP.
//!
//! The contents are compared, so it does not matter how a file is replaced: in place, by renaming, or by a symlink of
//! Kubernetes.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_input::text::{self, MAX_SMALL_FILE};
use kvkeep_tls::{Authorities, ServerCertificate};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::clients::audit;
use crate::clients::auth::Authenticator;
use crate::config::Config;

/// Time between two looks at the files. A change is used at the second look that finds it, so that no half-written file is
/// used.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Settings whose files cannot be used since their last change, and the reason.
#[derive(Default)]
pub struct ReloadFailures(Mutex<BTreeMap<&'static str, String>>);

impl ReloadFailures {
    /// The number of these settings.
    pub fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns a warning for each of them.
    pub fn warnings(&self) -> Vec<String> {
        let warning = |(setting, error): (&&str, &String)| {
            format!("{setting}: the file was changed and cannot be used, so the old version stays valid: {error}")
        };
        self.0.lock().iter().map(warning).collect()
    }
}

/// The files of one setting.
struct WatchedFiles {
    setting: &'static str,
    paths: Vec<PathBuf>,
    /// Uses the files. Returns whether this has changed anything.
    reload: Box<dyn Fn() -> Result<bool> + Send>,
    /// The version at the last look.
    seen: Option<FileVersion>,
    /// The version that was read last.
    read: Option<FileVersion>,
}

/// A hash of contents and permissions, or why they cannot be read.
type FileVersion = Result<u64, String>;

/// Returns the settings that name certificate authorities, with their files.
pub fn authority_files(config: &Config) -> Vec<(&'static str, PathBuf)> {
    let settings = [("cluster.ca_file", &config.cluster.ca_file), ("traces.ca_file", &config.traces.ca_file)];
    settings.into_iter().filter_map(|(setting, path)| Some((setting, path.clone()?))).collect()
}

/// Looks at the files until the process ends. `reload_now`: read them at once.
pub async fn watch(
    auth: Option<Arc<Authenticator>>,
    certificate: Option<Arc<ServerCertificate>>,
    authorities: Vec<(&'static str, PathBuf)>,
    failures: Arc<ReloadFailures>,
    reload_now: Arc<Notify>,
) {
    let mut watched = Vec::new();
    if let Some(auth) = auth
        && let Some(path) = auth.tokens_file().map(Path::to_owned)
    {
        watched.push(WatchedFiles::new("auth.tokens_file", vec![path], move || auth.reload()));
    }
    if let Some(certificate) = certificate {
        let paths = certificate.paths.to_vec();
        watched.push(WatchedFiles::new("listen.tls_cert", paths, move || certificate.reload()));
    }
    // Each handshake reads these files too, but only a look shows an unusable one in the status.
    for (setting, path) in authorities {
        watched.push(WatchedFiles::new(setting, vec![path.clone()], move || {
            let reloaded = Authorities::of_file(&path).and_then(|authorities| authorities.reload());
            reloaded.map_err(|cause| {
                let error = Error::new(ErrorKind::Config, "cannot read the certificate authorities");
                error.with("path", path.display()).with("cause", cause)
            })
        }));
    }
    loop {
        let at_once = tokio::select! {
            () = reload_now.notified() => true,
            () = tokio::time::sleep(LOOK_EVERY) => false,
        };
        let failures = Arc::clone(&failures);
        let looking = tokio::task::spawn_blocking(move || {
            watched.iter_mut().for_each(|files| files.look(at_once, &failures));
            watched
        });
        let Ok(again) = looking.await else { return };
        watched = again;
    }
}

impl WatchedFiles {
    fn new(setting: &'static str, paths: Vec<PathBuf>, reload: impl Fn() -> Result<bool> + Send + 'static) -> Self {
        Self { setting, paths, reload: Box::new(reload), seen: None, read: None }
    }

    /// Reads the files again if they have changed, or `at_once`.
    fn look(&mut self, at_once: bool, failures: &ReloadFailures) {
        let Some(version) = version(&self.paths).transpose() else { return };
        let version = Some(version.map_err(|e| e.to_string()));
        let is_settled = self.seen == version;
        self.seen = version;
        let is_new = self.read != self.seen;
        // A file that could not be used is tried again, because a certificate can become valid.
        let had_failed = failures.0.lock().contains_key(self.setting);
        if !(at_once || is_settled && (is_new || had_failed)) {
            return;
        }
        self.read.clone_from(&self.seen);
        let result = (self.reload)();
        if result.is_err() && !is_new && !at_once {
            return;
        }
        failures.0.lock().remove(self.setting);
        if let Err(error) = &result {
            tracing::error!(setting = self.setting, %error, "cannot use a changed file: the old version stays valid");
            failures.0.lock().insert(self.setting, error.to_string());
        }
        if at_once || had_failed || !matches!(result, Ok(false)) {
            audit::reloaded(self.setting, &self.paths[0], &result);
        }
    }
}

/// Returns the version of some files. `None`: one of them is a pipe, which cannot be read again.
fn version(paths: &[PathBuf]) -> io::Result<Option<u64>> {
    let mut hasher = DefaultHasher::new();
    for path in paths {
        let file = fs::metadata(path)?;
        if !file.is_file() {
            return Ok(None);
        }
        (file.mode(), file.uid(), text::read_bytes(path, MAX_SMALL_FILE)?).hash(&mut hasher);
    }
    Ok(Some(hasher.finish()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn a_file_is_read_again_when_it_has_settled_or_at_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let reads = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&reads);
        let reload = move || Ok(count.fetch_add(1, Ordering::Relaxed) > 0);
        let mut files = WatchedFiles::new("auth.tokens_file", vec![file.path().to_owned()], reload);
        let mut looks = |text: &str, at_once| {
            fs::write(file.path(), text).unwrap();
            files.look(at_once, &ReloadFailures::default());
            reads.load(Ordering::Relaxed)
        };
        assert_eq!((looks("a", false), looks("a", false), looks("a", false)), (0, 1, 1));
        assert_eq!((looks("half", false), looks("half and more", false), looks("half and more", false)), (1, 1, 2));
        assert_eq!((looks("b", true), looks("b", false), looks("b", true)), (3, 3, 4));
    }
}

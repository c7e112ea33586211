//! The TLS certificate of a node or gateway. All listeners share it, and it can change while they serve: new connections get the new
//! certificate, and open ones continue. The [`Authorities`] of a client can change in the same way.

mod authorities;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_input::{pem, secrets};
use parking_lot::RwLock;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{CertificateError, Error as TlsError, RootCertStore, ServerConfig};

pub use authorities::Authorities;

/// The protocol of gRPC in a TLS handshake. Clients of gRPC need it.
const HTTP2: &[u8] = b"h2";
/// A certificate that expires within this time causes a warning.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * 86_400);
/// A time after the end of every certificate: the year 36,812.
const FAR_FUTURE: Duration = Duration::from_secs(1 << 40);
/// Replaces the errors of the PEM parser, which can quote a key.
const DAMAGED: &str = "its Base64 is damaged: copy the file again";

/// The certificate and its private key.
#[derive(Debug)]
pub struct ServerCertificate {
    /// The files of the certificate and of the key.
    pub paths: [PathBuf; 2],
    /// The names of their settings, for errors.
    settings: [&'static str; 2],
    current: RwLock<Arc<CertifiedKey>>,
}

impl ServerCertificate {
    /// Reads the certificate of the configuration. `None`: it has none.
    ///
    /// # Errors
    /// `Config` if a file cannot be used.
    pub fn open(files: [Option<&Path>; 2], settings: [&'static str; 2]) -> Result<Option<Arc<Self>>> {
        let [Some(cert), Some(key)] = files else { return Ok(None) };
        let paths = [cert.to_owned(), key.to_owned()];
        let current = RwLock::new(Arc::new(read(&paths, settings)?));
        Ok(Some(Arc::new(Self { paths, settings, current })))
    }

    /// Reads the files again. Returns whether the certificate has changed. After an error, the old one stays.
    ///
    /// # Errors
    /// As [`Self::open`], and if a new certificate is not valid now.
    pub fn reload(&self) -> Result<bool> {
        let new = read(&self.paths, self.settings)?;
        let has_changed = self.current.read().cert != new.cert;
        let refusal = match problem(&new, UnixTime::now()) {
            Some(CertificateError::ExpiredContext { .. }) => {
                Some("the new TLS certificate has expired: make another one")
            }
            Some(CertificateError::NotValidYetContext { .. }) => {
                Some("the new TLS certificate is not valid yet: the server uses it from its first day on")
            }
            _ => None,
        };
        if let Some(message) = refusal.filter(|_| has_changed) {
            return Err(Error::new(ErrorKind::Config, message).with("path", self.paths[0].display()));
        }
        let mut current = self.current.write();
        *current = Arc::new(new);
        Ok(has_changed)
    }

    /// Returns when the certificate expires, in seconds since 1970. `None`: it cannot be read.
    ///
    /// rustls has no function for this. But the error of a verification in the far future has the time.
    pub fn expires(&self) -> Option<u64> {
        let current = Arc::clone(&self.current.read());
        match problem(&current, UnixTime::since_unix_epoch(FAR_FUTURE))? {
            CertificateError::ExpiredContext { not_after, .. } => Some(not_after.as_secs()),
            _ => None,
        }
    }

    /// Returns a warning if the certificate has expired, or will soon.
    pub fn warning(&self) -> Option<String> {
        let expires = UNIX_EPOCH + Duration::from_secs(self.expires()?);
        let when = match expires.duration_since(SystemTime::now()) {
            Ok(left) if left >= EXPIRES_SOON => return None,
            Ok(left) => format!("expires in {} days", left.as_secs() / 86_400),
            Err(_) => "has expired".to_owned(),
        };
        let (setting, path) = (self.settings[0], self.paths[0].display());
        Some(format!(
            "{setting}: the certificate {path} {when}; replace it (docs/operation/security.md#certificates), the server needs no restart"
        ))
    }

    /// Returns what makes the TLS connections of a listener for gRPC.
    pub fn grpc_acceptor(self: &Arc<Self>) -> Result<TlsAcceptor> {
        self.with_protocols(vec![HTTP2.to_vec()])
    }

    /// The same for all other protocols.
    pub fn acceptor(self: &Arc<Self>) -> Result<TlsAcceptor> {
        self.with_protocols(Vec::new())
    }

    fn with_protocols(self: &Arc<Self>, protocols: Vec<Vec<u8>>) -> Result<TlsAcceptor> {
        let unusable = |e| Error::new(ErrorKind::Config, "cannot use TLS").with("cause", e);
        let versions = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let resolver: Arc<dyn ResolvesServerCert> = Arc::clone(self) as _;
        let mut config = versions.map_err(unusable)?.with_no_client_auth().with_cert_resolver(resolver);
        config.alpn_protocols = protocols;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

impl ResolvesServerCert for ServerCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }
}

/// Returns the first problem that a client finds in a certificate at this time. The dates are checked before the authority and the name.
fn problem(key: &CertifiedKey, at: UnixTime) -> Option<CertificateError> {
    let certificate = key.cert.first()?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone()).ok()?;
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build().ok()?;
    match verifier.verify_server_cert(certificate, &[], &ServerName::try_from("kvkeep").ok()?, &[], at) {
        Err(TlsError::InvalidCertificate(problem)) => Some(problem),
        _ => None,
    }
}

/// Returns the cryptography of all TLS connections. It has no post-quantum key exchange.
#[expect(deprecated, reason = "the data keys use ring too, and aws-lc would be a second library for cryptography")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Gives [`provider`] to the libraries that take the default of the process, unless it has one already.
pub fn install_provider() {
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

fn read([cert, key]: &[PathBuf; 2], settings: [&'static str; 2]) -> Result<CertifiedKey> {
    let bad = |message, path: &PathBuf| Error::new(ErrorKind::Config, message).with("path", path.display());
    let unreadable = |cause: &dyn Display| {
        bad("cannot read the TLS certificate", cert).with("setting", settings[0]).with("cause", cause)
    };
    let chain = pem::read_certificates(cert).map_err(|e| unreadable(&e))?;
    let chain =
        CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>().map_err(|_| unreadable(&DAMAGED))?;
    let private = secrets::read(key, settings[1], |bytes| {
        let unreadable =
            |cause: &dyn Display| Error::new(ErrorKind::Config, "cannot read the TLS key").with("cause", cause);
        let keys = pem::private_keys(bytes).map_err(|e| unreadable(&e))?;
        PrivateKeyDer::from_pem_slice(keys.as_bytes()).map_err(|_| unreadable(&DAMAGED))
    })?;
    CertifiedKey::from_der(chain, private, &provider()).map_err(|e| {
        bad("the TLS certificate and the key do not belong together", cert).with("key", key.display()).with("cause", e)
    })
}

//! [`Authorities`]: the certificate authorities that a client trusts. Each handshake reads them again, so that a running program
//! follows its file. While that file is unusable, as in the middle of a write, its last usable version stays valid.

use std::collections::VecDeque;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, fs, io};

use kvkeep_input::pem;
use parking_lot::Mutex;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error as TlsError, RootCertStore, SignatureScheme};

use crate::{DAMAGED, provider};

/// Maximum number of files whose last usable version the process keeps for new clients.
const MAX_FILES: usize = 64;

/// The files that this process has opened, the oldest first.
static FILES: Mutex<VecDeque<(PathBuf, Arc<Authorities>)>> = Mutex::new(VecDeque::new());

type Certificates = Vec<CertificateDer<'static>>;

/// Verifies servers with the current authorities of a file or another source.
pub struct Authorities {
    /// The name of the source, for the log.
    source: String,
    read: Box<dyn Fn() -> io::Result<Certificates> + Send + Sync>,
    trusted: Mutex<Arc<Trusted>>,
    has_warned: AtomicBool,
}

/// One usable version of the source.
struct Trusted {
    certificates: Certificates,
    verifier: Arc<WebPkiServerVerifier>,
}

impl Trusted {
    fn new(certificates: Certificates) -> io::Result<Arc<Self>> {
        let mut roots = RootCertStore::empty();
        // A bundle can contain authorities that rustls does not support.
        if let (0, _) = roots.add_parsable_certificates(certificates.iter().cloned()) {
            return Err(invalid("none of its certificates can be used as an authority"));
        }
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        Ok(Arc::new(Self { certificates, verifier: verifier.map_err(invalid)? }))
    }
}

impl Authorities {
    /// Follows a PEM file. All callers in a process share the result, so a new client also works while the file is being replaced.
    ///
    /// # Errors
    /// The file is unusable, and this process has not used it before.
    pub fn of_file(path: &Path) -> io::Result<Arc<Self>> {
        // The process can change its working directory.
        let path = path::absolute(path)?;
        if let Some((_, known)) = FILES.lock().iter().find(|(known, _)| *known == path) {
            return Ok(Arc::clone(known));
        }
        let authorities = if fs::metadata(&path)?.is_file() {
            let file = path.clone();
            Self::of_source(path.display().to_string(), move || parse(&pem::read_certificates(&file)?))?
        } else {
            // A pipe cannot be read again.
            Self::of_pem(&pem::read_certificates(&path)?)?
        };
        let mut files = FILES.lock();
        if files.len() == MAX_FILES {
            files.pop_front();
        }
        files.push_back((path, Arc::clone(&authorities)));
        Ok(authorities)
    }

    /// Trusts the certificates in a text.
    ///
    /// # Errors
    /// There is none, or one is damaged.
    pub fn of_pem(text: &str) -> io::Result<Arc<Self>> {
        let certificates = parse(&pem::certificates(text.as_bytes())?)?;
        Self::of_source(String::new(), move || Ok(certificates.clone()))
    }

    /// Follows whatever `read` returns.
    ///
    /// # Errors
    /// Its first result is unusable.
    pub fn of_source(
        source: String,
        read: impl Fn() -> io::Result<Certificates> + Send + Sync + 'static,
    ) -> io::Result<Arc<Self>> {
        let trusted = Mutex::new(Trusted::new(read()?)?);
        Ok(Arc::new(Self { source, read: Box::new(read), trusted, has_warned: AtomicBool::new(false) }))
    }

    /// Reads the source again, and returns whether it has changed.
    ///
    /// # Errors
    /// It is unusable, so its last usable version stays valid.
    pub fn reload(&self) -> io::Result<bool> {
        let certificates = (self.read)()?;
        if certificates == self.last().certificates {
            return Ok(false);
        }
        let trusted = Trusted::new(certificates)?;
        *self.trusted.lock() = trusted;
        Ok(true)
    }

    /// Returns the current certificates, for a client that verifies servers in its own way.
    pub fn certificates(&self) -> Certificates {
        self.current().certificates.clone()
    }

    /// Returns the configuration of a client that trusts these authorities.
    pub fn client_config(self: Arc<Self>) -> ClientConfig {
        let versions = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = versions.expect("ring supports the default versions of TLS");
        let mut config = builder.dangerous().with_custom_certificate_verifier(self).with_no_client_auth();
        // A resumed session skips the verification, so a withdrawn authority would stay trusted.
        config.resumption = Resumption::disabled();
        config
    }

    /// Returns what makes the TLS connections of such a client.
    pub fn connector(self: Arc<Self>) -> TlsConnector {
        TlsConnector::from(Arc::new(self.client_config()))
    }

    fn last(&self) -> Arc<Trusted> {
        Arc::clone(&self.trusted.lock())
    }

    fn current(&self) -> Arc<Trusted> {
        let reloaded = self.reload();
        let had_warned = self.has_warned.swap(reloaded.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (reloaded, had_warned) {
            let file = &self.source;
            tracing::warn!(%file, %error, "cannot use the changed certificate authorities: the old ones stay valid");
        }
        self.last()
    }
}

impl ServerCertVerifier for Authorities {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        self.current().verifier.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.last().verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.last().verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.last().verifier.supported_verify_schemes()
    }
}

impl fmt::Debug for Authorities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authorities").field("source", &self.source).finish_non_exhaustive()
    }
}

fn parse(text: &str) -> io::Result<Certificates> {
    CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(|_| invalid(DAMAGED))
}

fn invalid(cause: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.to_string())
}

//! The certificate authorities of the system, or those in `SSL_CERT_FILE`, which can change while the gateway runs.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kvkeep_tls::Authorities;
use parking_lot::Mutex;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// A system has hundreds of these files, which is too many to read for each connection.
const READ_EVERY: Duration = Duration::from_secs(5);

static LAST_READ: Mutex<(Option<Instant>, Vec<CertificateDer<'static>>)> = Mutex::new((None, Vec::new()));

/// Returns the current authorities. While a file is unusable, as in the middle of a write, none is withdrawn.
pub fn certificates() -> Vec<CertificateDer<'static>> {
    let mut last = LAST_READ.lock();
    let (time, known) = &mut *last;
    if time.is_none_or(|time| time.elapsed() >= READ_EVERY) {
        let mut found = rustls_native_certs::load_native_certs();
        found.certs.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
        if found.errors.is_empty() && !found.certs.is_empty() {
            known.clear();
        }
        found.certs.retain(|certificate| !known.contains(certificate));
        known.append(&mut found.certs);
        *time = Some(Instant::now());
    }
    known.clone()
}

/// Returns the configuration of an HTTPS client that trusts them.
pub fn https_config() -> Result<ClientConfig> {
    let authorities = Authorities::of_source("SSL_CERT_FILE".to_owned(), || Ok(certificates()));
    let mut config =
        authorities.context("the system has no certificate authorities: set SSL_CERT_FILE")?.client_config();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

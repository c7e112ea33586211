//! TLS to PostgreSQL. Unlike libpq, the gateway verifies the server's certificate in every `sslmode`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use kvkeep_input::{pem, secrets};
use kvkeep_tls::Authorities;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use super::parameters::Parameters;
use super::user_files::in_home;
use crate::system_authorities;

/// Reads the files for each connection, so that renewed certificates need no restart.
pub fn connector(parameters: &Parameters) -> Result<MakeRustlsConnect> {
    let mut versions = Vec::new();
    versions.extend((parameters.get("ssl_max_protocol_version") != Some("TLSv1.2")).then_some(&TLS13));
    versions.extend((parameters.get("ssl_min_protocol_version") != Some("TLSv1.3")).then_some(&TLS12));
    ensure!(!versions.is_empty(), "ssl_min_protocol_version is above ssl_max_protocol_version");
    let builder = ClientConfig::builder_with_provider(kvkeep_tls::provider())
        .with_protocol_versions(&versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier::new(parameters)?));
    let identity = match parameters.get("sslcert") {
        _ if parameters.get("sslcertmode") == Some("disable") => None,
        Some(path) => Some(client_identity(Path::new(path), parameters)?),
        // This file may be meant for another server, and a server that needs it says so.
        None => in_home(".postgresql/postgresql.crt").and_then(|path| client_identity(&path, parameters).ok()),
    };
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    config.enable_sni = parameters.get("sslsni") != Some("0");
    if parameters.get("sslnegotiation") == Some("direct") {
        config.alpn_protocols = vec![b"postgresql".to_vec()];
    }
    Ok(MakeRustlsConnect::new(config))
}

fn client_identity(certificate: &Path, parameters: &Parameters) -> Result<CertifiedKey> {
    let chain = read_certificates(certificate).context("cannot read sslcert")?;
    let path = parameters.get("sslkey").map(PathBuf::from).or_else(|| in_home(".postgresql/postgresql.key"));
    let text = secrets::read(&path.context("sslcert needs sslkey")?, "sslkey", |bytes| Ok(pem::private_keys(bytes)))?;
    let key = PrivateKeyDer::from_pem_slice(text.context("cannot read sslkey")?.as_bytes())
        .ok()
        .context("sslkey is damaged")?;
    // The server judges the certificate, whose version may be one that rustls does not parse.
    Ok(CertifiedKey::new(chain, ring::sign::any_supported_type(&key).context("cannot use sslkey")?))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let text = pem::read_certificates(path)?;
    CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().ok().context("a certificate is damaged")
}

#[derive(Debug)]
struct ServerVerifier {
    roots: RootCertStore,
    /// The root certificates that come from the user's file.
    own_roots: Vec<CertificateDer<'static>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    fn new(parameters: &Parameters) -> Result<Self> {
        let mode = parameters.get("sslmode");
        let named = parameters.get("sslrootcert");
        let own_roots = match (named, in_home(".postgresql/root.crt")) {
            (Some("system"), _) | (None, None) => Vec::new(),
            (Some(path), _) => Authorities::of_file(Path::new(path)).context("cannot read sslrootcert")?.certificates(),
            (None, Some(path)) => {
                Authorities::of_file(&path).context("cannot read ~/.postgresql/root.crt")?.certificates()
            }
        };
        ensure!(
            own_roots.is_empty() || in_home(".postgresql/root.crl").is_none(),
            "the gateway does not support the revocation list ~/.postgresql/root.crl"
        );
        // An address that relies on the system's roots must not fail because the home folder has a root for another server.
        let trusts_system = own_roots.is_empty() || named.is_none() && mode != Some("verify-ca");
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(own_roots.iter().cloned());
        if trusts_system {
            roots.add_parsable_certificates(system_authorities::certificates());
        }
        ensure!(!roots.is_empty(), "there is no root certificate to verify the database: set sslrootcert");
        // Anybody can get a certificate from a public authority, so only its name proves anything.
        let checks_name = trusts_system || mode == Some("verify-full");
        Ok(Self { roots, own_roots, checks_name, algorithms: kvkeep_tls::provider().signature_verification_algorithms })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all) {
            // openssl marks a self-signed certificate as an authority, to which rustls objects after it has checked the dates.
            Err(Error::InvalidCertificate(CertificateError::Other(cause)))
                if cause.to_string() == "CaUsedAsEndEntity" && self.own_roots.contains(certificate) => {}
            result => result?,
        }
        if self.checks_name {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

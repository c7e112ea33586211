//! Serves the certificate that is in the files, also after its renewal.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_tls::ServerCertificate;
use tokio_rustls::TlsAcceptor;

use crate::args::Args;
use crate::meters;

const RELOAD_EVERY: Duration = Duration::from_secs(2);

pub fn acceptor(args: &Args) -> kvkeep_core::Result<Option<TlsAcceptor>> {
    let files = [args.tls_cert.as_deref(), args.tls_key.as_deref()];
    let Some(certificate) = ServerCertificate::open(files, ["--tls-cert", "--tls-key"])? else { return Ok(None) };
    tokio::spawn(follow_files(Arc::clone(&certificate)));
    certificate.acceptor().map(Some)
}

async fn follow_files(certificate: Arc<ServerCertificate>) {
    let mut reported = None;
    loop {
        let warning = match tokio::task::block_in_place(|| certificate.reload()) {
            Ok(_) => certificate.warning(),
            Err(error) => Some(format!("cannot reload the TLS certificate, so the former one stays: {error}")),
        };
        if let Some(text) = warning.as_ref().filter(|_| warning != reported) {
            tracing::warn!("{text}");
        }
        reported = warning;
        metrics::gauge!(meters::CERTIFICATE_EXPIRES).set(certificate.expires().unwrap_or(0) as f64);
        tokio::time::sleep(RELOAD_EVERY).await;
    }
}

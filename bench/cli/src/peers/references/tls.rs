//! TLS for the references: rustls with the same settings as KVKeep, over blocking sockets.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
};

/// Bytes per read. Without a buffer, rustls reads 4 KiB at a time.
const READ_BYTES: usize = 64 << 10;

/// A socket with a buffer for reads.
pub struct Buffered(BufReader<TcpStream>);

impl Buffered {
    fn new(socket: TcpStream) -> Self {
        Self(BufReader::with_capacity(READ_BYTES, socket))
    }
}

impl Read for Buffered {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl Write for Buffered {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.get_mut().flush()
    }
}

/// Makes the client's side of a connection to a server with this certificate.
pub fn connect(socket: TcpStream, cert: &Path) -> anyhow::Result<StreamOwned<ClientConnection, Buffered>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(cert).context("the certificate")?)?;
    let config = ClientConfig::builder_with_provider(kvkeep_tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), ServerName::try_from("localhost")?)?;
    Ok(StreamOwned::new(connection, Buffered::new(socket)))
}

/// Reads the settings of a server.
pub fn server(cert: &Path, key: &Path) -> anyhow::Result<Arc<ServerConfig>> {
    let cert = CertificateDer::from_pem_file(cert).context("the certificate")?;
    let key = PrivateKeyDer::from_pem_file(key).context("the key of the certificate")?;
    let config = ServerConfig::builder_with_provider(kvkeep_tls::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![cert], key)?;
    Ok(Arc::new(config))
}

/// Makes the server's side of a connection.
pub fn accept(config: &Arc<ServerConfig>, socket: TcpStream) -> io::Result<StreamOwned<ServerConnection, Buffered>> {
    let connection = ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?;
    Ok(StreamOwned::new(connection, Buffered::new(socket)))
}

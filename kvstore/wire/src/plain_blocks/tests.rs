use std::process::Command;

use bytes::BytesMut;
use kvkeep_proto::v1::Envelope;
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;
use crate::frame;
use crate::reader::FrameReader;
use crate::stream::{self, WriteHalf};

const NEW_CERTIFICATE: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=test \
    -addext subjectAltName=DNS:test -addext basicConstraints=critical,CA:FALSE";

/// Returns a client's writer and its server's reader, between which at most `window` bytes are under way.
async fn connection(window: usize) -> (WriteHalf, FrameReader) {
    let pem = Command::new("openssl").args(NEW_CERTIFICATE.split_whitespace()).output().unwrap().stdout;
    let chain = vec![CertificateDer::from_pem_slice(&pem).unwrap()];
    let builder = ServerConfig::builder_with_provider(kvkeep_tls::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let mut config = builder.with_single_cert(chain, PrivateKeyDer::from_pem_slice(&pem).unwrap()).unwrap();
    // The client never reads them.
    config.send_tls13_tickets = 0;
    let acceptor = allow(&Arc::new(config).into());
    let connector = request(&kvkeep_tls::Authorities::of_pem(str::from_utf8(&pem).unwrap()).unwrap().connector());
    let (client, server) = tokio::io::duplex(window);
    let connecting = stream::connect_tls(&connector, "test".try_into().unwrap(), client);
    let (client, server) = tokio::join!(connecting, stream::accept_tls(&acceptor, server));
    (client.unwrap().1, FrameReader::new(stream::split_tls(server.unwrap()).0))
}

fn head(envelope_bytes: usize, payload: usize) -> BytesMut {
    let mut head = BytesMut::new();
    frame::encode(&Envelope { padding: vec![7; envelope_bytes].into(), ..Envelope::default() }, payload, &mut head);
    head
}

fn announcement(payload: u32) -> BytesMut {
    head(0, (payload | PLAIN_BIT) as usize)
}

async fn next_payload(frames: &mut FrameReader) -> io::Result<Vec<u8>> {
    let head = frames.head().await?.unwrap();
    frames.envelope(head.envelope as usize).await?;
    let mut payload = vec![0; head.payload as usize];
    frames.payload(&mut payload, |_| {}).await?;
    Ok(payload)
}

async fn write_outside_tls(write: &mut WriteHalf, bytes: &[u8]) {
    let WriteHalf::Mixed(half) = write else { panic!("no plain blocks") };
    half.direct_left = bytes.len();
    half.write_all(bytes).await.unwrap();
}

#[tokio::test]
async fn plain_and_encrypted_frames_arrive_however_the_stream_is_cut() {
    let sizes = [(0, 1), (0, 0), (70_000, 300), (9, 70_000)];
    let payload = |len: usize| Vec::from_iter((0..len).map(|n| n as u8));
    for window in [7, 1000, 1 << 20] {
        let (mut write, mut frames) = connection(window).await;
        let sending = async {
            for (envelope, len) in sizes {
                write.write_plain_frame(&head(envelope, len), &payload(len), None, || false).await.unwrap();
                write.write_frame(&head(envelope, len), &payload(len), None, None, || false).await.unwrap();
            }
        };
        let receiving = async {
            for (_, len) in sizes.into_iter().flat_map(|size| [size; 2]) {
                assert!(next_payload(&mut frames).await.unwrap() == payload(len), "{window}, {len}");
            }
        };
        tokio::join!(sending, receiving);
    }
}

#[tokio::test]
async fn tls_can_change_its_keys_between_an_envelope_and_its_payload() {
    let (mut write, mut frames) = connection(4096).await;
    write.write_frame(&announcement(2), &[], None, None, || false).await.unwrap();
    let WriteHalf::Mixed(half) = &mut write else { panic!("no plain blocks") };
    if let TlsStream::Client(tls) = &mut *lock(&half.tls) {
        tls.get_mut().1.refresh_traffic_keys().unwrap();
    }
    half.flush().await.unwrap();
    write_outside_tls(&mut write, &[PADDING, PAYLOAD_FOLLOWS, 23, 0]).await;
    write.write_plain_frame(&head(0, 4), b"next", None, || false).await.unwrap();
    assert_eq!(next_payload(&mut frames).await.unwrap(), [23, 0]);
    assert_eq!(next_payload(&mut frames).await.unwrap(), b"next");
}

#[tokio::test]
async fn no_envelope_takes_the_place_of_an_abandoned_payload() {
    let (mut write, mut frames) = connection(4096).await;
    write.write_plain_frame(&head(0, 1000), b"start", None, || false).await.unwrap();
    assert!(write.write_frame(&head(9, 0), &[], None, None, || false).await.is_err());
    assert!(write.write_plain_frame(&head(9, 0), &[], None, || false).await.is_err());
    drop(write);
    assert_eq!(next_payload(&mut frames).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn a_payload_must_arrive_as_it_was_announced() {
    let (mut write, mut frames) = connection(4096).await;
    write.write_frame(&head(0, 8), &[], None, None, || false).await.unwrap();
    write_outside_tls(&mut write, &[PAYLOAD_FOLLOWS; 9]).await;
    assert_eq!(next_payload(&mut frames).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    for with_envelope in [0, 8] {
        let (mut write, mut frames) = connection(4096).await;
        write.write_frame(&announcement(8), &[5; 8][..with_envelope], None, None, || false).await.unwrap();
        write.write_frame(&[], &[5; 8][with_envelope..], None, None, || false).await.unwrap();
        assert_eq!(next_payload(&mut frames).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}

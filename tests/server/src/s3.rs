//! A real S3 server (MinIO), and a proxy before it that injects faults.

use std::collections::HashSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvkeep_waiting::eventually_blocking;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use crate::node::{address_to_keep, disk_folder};

/// The name of the bucket.
pub const BUCKET: &str = "kvkeep";
/// User and password of the server.
const CREDENTIAL: &str = "kvkeep-test";
/// Longer than the limit that `object_store` has for a request by default.
const SLOW_UPLOAD: Duration = Duration::from_secs(33);
/// The delay of [`S3Fault::SlowListing`].
const SLOW_LISTING: Duration = Duration::from_secs(11);
/// Longer replies have blocks.
const LARGE_REPLY_BYTES: usize = 100_000;

/// The proxy in front of the S3 server injects one of these faults into a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum S3Fault {
    /// The proxy forwards the request and the reply unchanged.
    None,
    /// The proxy replies with status 500.
    InternalError,
    /// The proxy replies with status 503 and `SlowDown`.
    Throttle,
    /// The proxy waits 300 ms.
    Slow,
    /// The proxy passes only half of the request on.
    TornRequest,
    /// The proxy passes only half of the reply on.
    TornReply,
    /// The server handles the request, but the reply is lost.
    LostReply,
    /// The proxy changes a bit of an upload.
    FlippedUpload,
    /// The proxy changes a bit of a large download, once for each object.
    FlippedDownload,
    /// The proxy neither passes the request on nor replies.
    Hang,
    /// A listing of the whole archive takes 11 s.
    SlowListing,
    /// A large upload takes 33 s.
    SlowUpload,
}

struct ProxyState {
    dice: StdRng,
    /// Each request gets one of these.
    faults: Vec<S3Fault>,
    injected: HashSet<S3Fault>,
    flipped: HashSet<String>,
    /// The first line of each request.
    requests: Vec<String>,
    /// For each request, one more than the highest number of a request that was answered before it arrived.
    rounds: Vec<usize>,
    answered_round: usize,
    /// Gets of paths with this text fail as for an object in a cold storage class.
    cold: Option<String>,
}

/// The server and its proxy. Dropping it kills the server.
pub struct S3Server {
    server: Child,
    proxy: String,
    state: Arc<Mutex<ProxyState>>,
    _folder: TempDir,
}

impl S3Server {
    /// Starts the program `minio` with an empty bucket.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start(seed: u64) -> Self {
        let (folder, address) = (disk_folder(), address_to_keep());
        std::fs::create_dir(folder.path().join(BUCKET)).expect("the bucket can be created");
        let mut command = Command::new("minio");
        command.args(["server", "--quiet", "--address", &address]).arg(folder.path()).stdout(Stdio::null());
        command.envs([
            ("MINIO_ROOT_USER", CREDENTIAL),
            ("MINIO_ROOT_PASSWORD", CREDENTIAL),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
        ]);
        let server = command.spawn().expect("minio is installed: `make test-archive` does that");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let state = ProxyState {
            dice: StdRng::seed_from_u64(seed),
            faults: vec![S3Fault::None],
            injected: HashSet::new(),
            flipped: HashSet::new(),
            requests: Vec::new(),
            rounds: Vec::new(),
            answered_round: 0,
            cold: None,
        };
        let proxy = listener.local_addr().expect("it has an address").to_string();
        let s3 = Self { server, proxy, state: Arc::new(Mutex::new(state)), _folder: folder };
        eventually_blocking("MinIO is ready", || {
            crate::http::request(&address, "GET", "/minio/health/cluster", &[], "")
                .is_ok_and(|reply| reply.status == 200)
        });
        let state = Arc::clone(&s3.state);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (state, address) = (Arc::clone(&state), address.clone());
                std::thread::spawn(move || pass_on(client, &address, &state));
            }
        });
        s3
    }

    /// Returns the environment with which a node reaches the bucket through the proxy.
    pub fn environment(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}", self.proxy);
        let variables = [
            ("AWS_ENDPOINT", &*endpoint),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", CREDENTIAL),
            ("AWS_SECRET_ACCESS_KEY", CREDENTIAL),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// Gives each further request a random one of these faults.
    ///
    /// # Panics
    /// If the proxy has panicked.
    pub fn set_faults(&self, faults: &[S3Fault]) {
        self.state.lock().expect("the proxy works").faults = faults.to_vec();
    }

    /// Refuses to read the objects whose path has this text, as S3 does for a cold storage class.
    ///
    /// # Panics
    /// If the proxy has panicked.
    pub fn set_cold(&self, text: Option<&str>) {
        self.state.lock().expect("the proxy works").cold = text.map(str::to_owned);
    }

    /// Returns method and URL of the requests so far.
    ///
    /// # Panics
    /// If the proxy has panicked.
    pub fn requests(&self) -> Vec<String> {
        self.state.lock().expect("the proxy works").requests.clone()
    }

    /// Returns a number for each request so far. It is higher than those of all requests that it may have waited for.
    ///
    /// # Panics
    /// If the proxy has panicked.
    pub fn rounds(&self) -> Vec<usize> {
        self.state.lock().expect("the proxy works").rounds.clone()
    }

    /// Returns the faults that have changed a request or a reply so far.
    ///
    /// # Panics
    /// If the proxy has panicked.
    pub fn injected(&self) -> HashSet<S3Fault> {
        self.state.lock().expect("the proxy works").injected.clone()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.server.kill().and_then(|()| self.server.wait());
    }
}

/// Handles one request, and closes the connection.
fn pass_on(mut client: TcpStream, server: &str, state: &Mutex<ProxyState>) -> io::Result<()> {
    let (mut reader, mut head) = (BufReader::new(client.try_clone()?), String::new());
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length =
        head.to_lowercase().split("content-length:").nth(1).and_then(|rest| rest.lines().next()?.trim().parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let state = || state.lock().expect("the proxy works");
    let fault = {
        let ProxyState { dice, faults, .. } = &mut *state();
        faults[dice.random_range(0..faults.len())]
    };
    let injected = |happens: bool| {
        state().injected.extend(happens.then_some(fault));
        happens
    };
    let error = |status: &str, code: &str| {
        let body = format!("<Error><Code>{code}</Code></Error>");
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    };
    let request = head.lines().next().unwrap_or_default();
    let round = {
        let ProxyState { requests, rounds, answered_round, .. } = &mut *state();
        requests.push(request.to_owned());
        rounds.push(*answered_round + 1);
        *answered_round + 1
    };
    if request.starts_with("GET")
        && !request.contains('?')
        && state().cold.as_ref().is_some_and(|text| request.contains(text))
    {
        return client.write_all(error("403 Forbidden", "InvalidObjectState").as_bytes());
    }
    match fault {
        S3Fault::SlowListing if injected(request.contains("%2Fv1%2F ")) => std::thread::sleep(SLOW_LISTING),
        S3Fault::SlowUpload if injected(body.len() > LARGE_REPLY_BYTES) => std::thread::sleep(SLOW_UPLOAD),
        S3Fault::InternalError if injected(true) => {
            return client.write_all(error("500 Internal Server Error", "InternalError").as_bytes());
        }
        S3Fault::Throttle if injected(true) => {
            return client.write_all(error("503 Service Unavailable", "SlowDown").as_bytes());
        }
        // This ends when the client gives up.
        S3Fault::Hang if injected(true) => return reader.read(&mut [0]).map(|_| ()),
        S3Fault::Slow if injected(true) => std::thread::sleep(Duration::from_millis(300)),
        S3Fault::FlippedUpload if injected(head.starts_with("PUT") && !body.is_empty()) => body[0] ^= 1,
        _ => {}
    }
    let (mut server, mut reply) = (TcpStream::connect(server)?, Vec::new());
    server.write_all(head.replacen("\r\n", "\r\nconnection: close\r\n", 1).as_bytes())?;
    if fault == S3Fault::TornRequest && injected(head.starts_with("PUT")) {
        return server.write_all(&body[..body.len() / 2]);
    }
    server.write_all(&body)?;
    server.read_to_end(&mut reply)?;
    let (middle, is_large) = (reply.len() / 2, reply.len() > LARGE_REPLY_BYTES);
    match fault {
        S3Fault::LostReply if injected(true) => reply.clear(),
        S3Fault::TornReply if injected(is_large) => reply.truncate(middle),
        S3Fault::FlippedDownload if is_large => {
            let is_first = state().flipped.insert(request.to_owned());
            reply[middle] ^= u8::from(injected(is_first));
        }
        _ => {}
    }
    {
        let answered = &mut state().answered_round;
        *answered = round.max(*answered);
    }
    client.write_all(&reply)
}

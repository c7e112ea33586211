//! Serves the archive in a folder as a bucket, with wrong answers that no S3 server gives on request.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kvkeep_tests::Options;

use crate::support::{Vault, files, options};

#[derive(Clone, Debug)]
pub enum Lie {
    /// A get of this file is answered with 404.
    NotFound(PathBuf),
    /// A listing omits this file.
    Omitted(PathBuf),
    /// A listing is answered with status 200 and this document.
    Listing(&'static str),
    /// A listing of the folder of a session is never answered.
    Stall,
}

pub struct LyingStorage {
    root: PathBuf,
    lie: Lie,
    /// How often the lie is still told.
    pub lies_left: usize,
}

impl LyingStorage {
    /// Returns the storage, and the settings of a node that uses it with the master keys of the vault.
    pub fn start(vault: &Vault, lie: Lie, lies_left: usize) -> (Arc<Mutex<Self>>, Options) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let storage = Arc::new(Mutex::new(Self { root: vault.path(""), lie, lies_left }));
        let shared = Arc::clone(&storage);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let storage = Arc::clone(&shared);
                std::thread::spawn(move || serve(&client, &storage));
            }
        });
        let variables =
            [("ENDPOINT", &*endpoint), ("ALLOW_HTTP", "true"), ("ACCESS_KEY_ID", "a"), ("SECRET_ACCESS_KEY", "b")];
        let environment = variables.map(|(name, value)| (format!("AWS_{name}"), value.to_owned())).into();
        (
            storage,
            Options { environment, sections: options("s3://bucket/archive").sections, ..vault.encrypted_options() },
        )
    }

    fn lies(&mut self) -> bool {
        self.lies_left.checked_sub(1).map(|left| self.lies_left = left).is_some()
    }

    fn list(&mut self, query: &str) -> String {
        let parameter = |name| query.split('&').find_map(|pair| pair.strip_prefix(name));
        let prefix = parameter("prefix=").unwrap();
        let mut all = files(&self.root.join(prefix));
        match self.lie.clone() {
            Lie::Listing(document) if self.lies() => return document.into(),
            Lie::Omitted(file) if all.contains(&file) && self.lies() => all.retain(|other| *other != file),
            _ => {}
        }
        let entry = |file: &PathBuf| {
            let key = file.strip_prefix(&self.root).ok()?.to_str()?;
            let bytes = file.metadata().ok()?.len();
            let time = format!(
                "<LastModified>{}</LastModified>",
                humantime::format_rfc3339_millis(file.metadata().ok()?.modified().ok()?)
            );
            (Some(key) > parameter("start-after="))
                .then(|| format!("<Contents><Key>{key}</Key>{time}<Size>{bytes}</Size></Contents>"))
        };
        format!("<ListBucketResult>{}</ListBucketResult>", all.iter().filter_map(entry).collect::<String>())
    }

    /// Returns the status with further headers, and the body.
    fn get(&mut self, file: &Path, range: Option<&str>) -> (String, Vec<u8>) {
        if !file.exists() || (matches!(&self.lie, Lie::NotFound(denied) if denied == file) && self.lies()) {
            return ("404 Not Found".into(), Vec::new());
        }
        let bytes = fs::read(file).unwrap();
        let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
            return ("200 OK".into(), bytes);
        };
        let status = format!("206 Partial Content\r\ncontent-range: bytes {first}-{last}/{}", bytes.len());
        (status, bytes[first.parse::<usize>().unwrap()..=last.parse().unwrap()].to_vec())
    }

    fn delete(&self, request: &str) -> String {
        for (key, _) in request.split("<Key>").filter_map(|rest| rest.split_once("</Key>")) {
            drop(fs::remove_file(self.root.join(key)));
        }
        "<DeleteResult></DeleteResult>".into()
    }
}

/// Answers one request. Puts ignore their conditions.
fn serve(mut client: &TcpStream, storage: &Mutex<LyingStorage>) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let url = head.split(' ').nth(1).unwrap_or_default().replace("%2F", "/");
    let (status, reply) = {
        let mut storage = storage.lock().unwrap();
        let file = storage.root.join(url.trim_start_matches("/bucket/"));
        if matches!(storage.lie, Lie::Stall) && url.contains('?') && url.contains("/sessions/") && storage.lies() {
            drop(storage);
            return reader.read_line(&mut String::new()).map(drop);
        }
        match (head.split(' ').next(), url.split_once('?')) {
            (Some("GET"), Some((_, query))) => ("200 OK".into(), storage.list(query).into()),
            (Some("PUT"), _) => {
                fs::create_dir_all(file.parent().unwrap()).and_then(|()| fs::write(file, body))?;
                ("200 OK\r\netag: 1".into(), Vec::new())
            }
            (Some("GET"), None) => storage.get(&file, header("range: bytes=")),
            (Some("POST"), _) => ("200 OK".into(), storage.delete(&String::from_utf8_lossy(&body)).into()),
            _ => ("403 Forbidden".into(), Vec::new()),
        }
    };
    write!(client, "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", reply.len())?;
    client.write_all(&reply)
}

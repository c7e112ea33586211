//! The format of session files: a tar archive that every `tar` can list and unpack.
//!
//! ```text
//! tokens.u32               token ids, 4 bytes each
//! blocks/0000007/0.1       block 7 of the session: what group 0 stored on rank 1
//! manifest.json            the session, its namespace, the key of each block, and a checksum of each entry above
//! manifest.json.crc32      checksum of the manifest
//! ```
//! The order of the entries does not matter, except that the last of several with one name counts.
//! The checksum of an entry is verified each time it is read.
//!
//! An encrypted file also has the entry `key`: its data key, wrapped by a master key. Each other entry is then a seal and its encrypted
//! bytes.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;

use kvkeep_core::ids::{GroupId, RankId};
use kvkeep_core::versions::FormatVersions;
use kvkeep_core::{Durability, Error, ErrorKind, KvLayout, Result, Rule, Tier};
use kvkeep_crypto::{DataKey, MasterKeys, Seal, WRAPPED_KEY_BYTES, WrappedKey};
use serde::{Deserialize, Serialize};

use crate::key::KeyArg;

const VERSIONS: FormatVersions<u32> = FormatVersions { name: "session file", oldest: 1, current: 1 };
/// Maximum number of blocks in a file.
pub const MAX_BLOCKS: u64 = 1 << 20;
/// Maximum number of token ids in a file. The gateway stores conversations as token ids, and these 4 GiB are twice what it buffers by
/// default for all requests together.
pub const MAX_TOKENS: u64 = 1 << 30;
/// Maximum size of the manifest.
const MAX_MANIFEST_BYTES: u64 = 1 << 30;
/// Size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;

const KEY: &str = "key";
const TOKENS: &str = "tokens.u32";
const MANIFEST: &str = "manifest.json";
const MANIFEST_SUM: &str = "manifest.json.crc32";

/// The description of a session and its namespace, without token ids and payload. It is enough to create the namespace again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Version of the file format.
    pub kvkeep_session: u32,
    /// Program that wrote the file.
    pub written_by: String,
    /// Name of the namespace.
    pub namespace: String,
    /// For a private session, the name of the namespace through which it was opened, if that still existed.
    pub shared_namespace: Option<String>,
    /// Layout of the namespace.
    pub layout: KvLayout,
    /// Digest of the model weights that computed the blocks.
    pub weights_id: String,
    /// Settings and attributes of the session.
    pub session: Session,
    /// In a backup, identifies the state of the session that the file holds.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub revision: String,
    /// Number of token ids in the file. It is smaller than that of the session if some were damaged.
    pub tokens: u64,
    /// Checksum of the token ids.
    pub tokens_crc32: u32,
    /// Images, sounds and the like, in order.
    pub content: Vec<Content>,
    /// The blocks, from the first one on.
    pub blocks: Vec<Block>,
}

/// A session as it was when it was exported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub id: String,
    pub durability: Durability,
    pub closed: bool,
    /// Time to live in milliseconds. 0: the session never expires.
    pub ttl_ms: u64,
    pub priority: i32,
    pub pinned: Option<Tier>,
    #[serde(default)]
    pub finished: bool,
    pub attributes: BTreeMap<String, String>,
    pub tokens: u64,
    pub created_unix_ms: u64,
    pub changed_unix_ms: u64,
}

/// An image or sound that takes the place of some tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub first_token: u64,
    pub tokens: u32,
    pub id: KeyArg,
}

/// One block.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// `None` if the server had no copy of the block, which would have the key.
    pub key: Option<KeyArg>,
    /// Reason why parts are missing. `None`: all are in the file.
    pub missing: Option<String>,
    /// Parts in the file, in the order of group and rank.
    pub parts: Vec<Part>,
}

impl Block {
    /// Returns the size of its parts.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }
}

/// One part of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub group: u16,
    pub rank: u16,
    pub bytes: u64,
    pub crc32: u32,
}

/// Numbers of blocks and parts in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Blocks without any part.
    pub missing: u64,
    /// Blocks with some of their parts.
    pub incomplete: u64,
    pub parts: u64,
    /// Size of the parts.
    pub bytes: u64,
}

impl Manifest {
    /// Creates a manifest without blocks.
    pub fn new(namespace: String, layout: KvLayout, weights_id: String, session: Session) -> Self {
        Self {
            kvkeep_session: VERSIONS.current,
            written_by: concat!("kvkeepctl/", env!("CARGO_PKG_VERSION")).to_owned(),
            namespace,
            shared_namespace: None,
            layout,
            weights_id,
            session,
            revision: String::new(),
            tokens: 0,
            tokens_crc32: 0,
            content: Vec::new(),
            blocks: Vec::new(),
        }
    }

    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for (index, block) in (0..).zip(&self.blocks) {
            let all = self.layout.parts_at(index).count();
            if block.key.is_none() || (block.parts.is_empty() && all > 0) {
                counts.missing += 1;
            } else if block.parts.len() < all {
                counts.incomplete += 1;
            }
            counts.parts += block.parts.len() as u64;
            counts.bytes += block.bytes();
        }
        counts
    }

    /// Returns the number of blocks from the start that an import can use. They have a key and all parts of the groups that
    /// need every block.
    pub fn usable(&self) -> usize {
        let needed = |group: u16| self.layout.groups[usize::from(group)].rule == Rule::All;
        let usable = |(index, block): &(u32, &Block)| {
            let all = self.layout.parts_at(*index).filter(|(group, _)| needed(group.0)).count();
            let here = block.parts.iter().filter(|part| needed(part.group)).count();
            let empty = block.parts.is_empty() && self.layout.parts_at(*index).next().is_some();
            block.key.is_some() && here == all && !empty
        };
        (0..).zip(&self.blocks).take_while(usable).count()
    }

    /// Fails if the manifest contradicts itself or exceeds a limit.
    fn validate(&self) -> Result<()> {
        within_limits(self.blocks.len() as u64, self.tokens)?;
        self.layout.validate()?;
        for (index, block) in (0..).zip(&self.blocks) {
            if !block.parts.is_sorted_by(|a, b| (a.group, a.rank) < (b.group, b.rank)) {
                return Err(corrupt("the parts of a block are out of order").with("block", index));
            }
            for part in &block.parts {
                self.layout.check_part(index, GroupId(part.group), RankId(part.rank), part.bytes)?;
            }
        }
        Ok(())
    }
}

/// Fails if a session is too large for a file.
pub fn within_limits(blocks: u64, tokens: u64) -> Result<()> {
    for (what, n, max) in [("blocks", blocks, MAX_BLOCKS), ("tokens", tokens, MAX_TOKENS)] {
        if n > max {
            let message = "the session is too large for a session file";
            return Err(Error::new(ErrorKind::TooLarge, message).with(what, n).with("at_most", max));
        }
    }
    Ok(())
}

fn part_name(block: u32, group: u16, rank: u16) -> String {
    format!("blocks/{block:07}/{group}.{rank}")
}

fn corrupt(message: &'static str) -> Error {
    Error::new(ErrorKind::Corrupt, message)
}

/// A session file that is being written.
pub struct Writer {
    tar: tar::Builder<BufWriter<File>>,
    modified_unix_s: u64,
    key: Option<DataKey>,
}

impl Writer {
    /// Starts a file. `modified_unix_s` is the time that `tar` shows for each entry. With `masters`, it is encrypted.
    pub fn new(to: File, modified_unix_s: u64, masters: Option<&MasterKeys>) -> io::Result<Self> {
        let mut writer =
            Self { tar: tar::Builder::new(BufWriter::with_capacity(BUFFER_BYTES, to)), modified_unix_s, key: None };
        if let Some(masters) = masters {
            let key = DataKey::generate();
            writer.add(KEY, &masters.wrap(&key).to_bytes())?;
            writer.key = Some(key);
        }
        Ok(writer)
    }

    /// Writes the token ids and returns their checksum.
    pub fn tokens(&mut self, ids: &[u32]) -> io::Result<u32> {
        self.add(TOKENS, ids.iter().map(|id| id.to_le_bytes()).collect::<Vec<_>>().as_flattened())
    }

    /// Writes one part of a block.
    pub fn part(&mut self, block: u32, group: GroupId, rank: RankId, data: &[u8]) -> io::Result<Part> {
        let crc32 = self.add(&part_name(block, group.0, rank.0), data)?;
        Ok(Part { group: group.0, rank: rank.0, bytes: data.len() as u64, crc32 })
    }

    /// Writes the manifest, syncs the file and returns its size.
    pub fn finish(mut self, manifest: &impl Serialize) -> io::Result<u64> {
        let json = serde_json::to_vec(manifest)?;
        if json.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(io::Error::other("the manifest of the session is too large for a session file (limit 1 GiB)"));
        }
        let crc32 = self.add(MANIFEST, &json)?;
        self.add(MANIFEST_SUM, format!("{crc32:08x}\n").as_bytes())?;
        let mut to = self.tar.into_inner()?;
        to.flush()?;
        to.get_ref().sync_all()?;
        Ok(to.get_ref().metadata()?.len())
    }

    fn add(&mut self, name: &str, data: &[u8]) -> io::Result<u32> {
        let encrypted = self.key.as_ref().map(|key| {
            let mut stored = [&[0; Seal::BYTES], data].concat();
            let seal = key.encrypt(&mut stored[Seal::BYTES..]);
            stored[..Seal::BYTES].copy_from_slice(&seal.to_bytes());
            stored
        });
        let (stored, mut header) = (encrypted.as_deref().unwrap_or(data), tar::Header::new_ustar());
        header.set_size(stored.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(self.modified_unix_s);
        self.tar.append_data(&mut header, name, stored)?;
        Ok(crc32fast::hash(data))
    }
}

/// A session file that is being read.
#[derive(Debug)]
pub struct Reader {
    entries: Entries,
    pub manifest: Manifest,
    /// The token ids of a file that has no entry for them.
    token_ids: Option<Vec<u32>>,
}

/// The entries of a file.
#[derive(Debug)]
struct Entries {
    file: File,
    /// Offset and size of each entry, by name.
    by_name: HashMap<String, (u64, u64)>,
    /// `None`: the file is not encrypted.
    key: Option<DataKey>,
}

/// Wraps the data key of a file with the current master key. The file must be open for reading and writing.
pub fn rewrap(file: File, masters: &MasterKeys) -> Result<()> {
    let entries = Entries::open(file, Some(masters))?;
    let plain =
        || Error::new(ErrorKind::InvalidArgument, "the file is not encrypted: export the session again with a key");
    let (key, (at, _)) = entries.key.as_ref().zip(entries.by_name.get(KEY)).ok_or_else(plain)?;
    // The key is within one sector, so a power cut leaves the old or the new one.
    let written = entries.file.write_all_at(&masters.wrap(key).to_bytes(), *at).and_then(|()| entries.file.sync_all());
    written.map_err(|e| Error::new(ErrorKind::Io, "the file cannot be written").with("why", e))
}

/// Returns the verified manifest of a file that describes something other than a session.
pub fn manifest_json(file: File, masters: Option<&MasterKeys>) -> Result<Vec<u8>> {
    Entries::open(file, masters)?.manifest()
}

impl Reader {
    /// Opens a file: finds its entries and reads the manifest, but no payload.
    pub fn open(file: File, masters: Option<&MasterKeys>) -> Result<Self> {
        let entries = Entries::open(file, masters)?;
        let json = entries.manifest()?;
        let nonsense = |e: serde_json::Error| corrupt("the manifest of the file cannot be parsed").with("why", e);
        let Version { kvkeep_session: version } = serde_json::from_slice(&json).map_err(nonsense)?;
        VERSIONS.check(version).map_err(|e| {
            Error::new(ErrorKind::InvalidArgument, "this kvkeepctl cannot read this version of session files")
                .with("cause", e)
        })?;
        let manifest: Manifest = serde_json::from_slice(&json).map_err(nonsense)?;
        manifest.validate()?;
        Ok(Self { entries, manifest, token_ids: None })
    }

    /// Reads a file that is no tar archive. `offsets` has the first byte of each part, in the order of the manifest.
    pub fn from_offsets(file: File, manifest: Manifest, token_ids: Vec<u32>, offsets: Vec<u64>) -> Result<Self> {
        manifest.validate()?;
        let parts =
            (0..).zip(&manifest.blocks).flat_map(|(index, block)| block.parts.iter().map(move |part| (index, part)));
        let entry =
            |((index, part), at): ((u32, &Part), u64)| (part_name(index, part.group, part.rank), (at, part.bytes));
        let by_name = parts.zip(offsets).map(entry).collect();
        Ok(Self { entries: Entries { file, by_name, key: None }, manifest, token_ids: Some(token_ids) })
    }

    /// Reads the token ids.
    pub fn tokens(&self) -> Result<Vec<u32>> {
        if let Some(token_ids) = &self.token_ids {
            return Ok(token_ids.clone());
        }
        let data = self.entry(TOKENS, 4 * self.manifest.tokens, self.manifest.tokens_crc32)?;
        Ok(data.as_chunks().0.iter().map(|id| u32::from_le_bytes(*id)).collect())
    }

    /// Reads one part of a block.
    pub fn part(&self, block: u32, part: &Part) -> Result<Vec<u8>> {
        self.entry(&part_name(block, part.group, part.rank), part.bytes, part.crc32)
    }

    fn entry(&self, name: &str, bytes: u64, crc32: u32) -> Result<Vec<u8>> {
        let data = self.entries.read(name, bytes)?;
        if data.len() as u64 != bytes || crc32fast::hash(&data) != crc32 {
            return Err(corrupt("an entry of the file does not match its checksum").with("entry", name));
        }
        Ok(data)
    }
}

#[derive(Deserialize)]
struct Version {
    kvkeep_session: u32,
}

impl Entries {
    fn open(file: File, masters: Option<&MasterKeys>) -> Result<Self> {
        if !is_tar(&file)? {
            let message = "the file is no session backup: name one that `kvkeep session export` has written";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let mut by_name = HashMap::new();
        for entry in tar::Archive::new(&file).entries_with_seek().map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            by_name.insert(name, (entry.raw_file_position(), entry.size()));
        }
        let mut entries = Self { file, by_name, key: None };
        if entries.by_name.contains_key(KEY) {
            let wrapped = WrappedKey::from_bytes(&entries.read(KEY, WRAPPED_KEY_BYTES as u64)?)?;
            let no_key =
                || Error::new(ErrorKind::Config, "the file is encrypted: add --key-file, --key-env or --key-command");
            entries.key = Some(masters.ok_or_else(no_key)?.unwrap(&wrapped)?);
        }
        Ok(entries)
    }

    fn manifest(&self) -> Result<Vec<u8>> {
        let json = self.read(MANIFEST, MAX_MANIFEST_BYTES)?;
        let sum = self.read(MANIFEST_SUM, 9)?;
        if sum != format!("{:08x}\n", crc32fast::hash(&json)).as_bytes() {
            return Err(corrupt("an entry of the file does not match its checksum").with("entry", MANIFEST));
        }
        Ok(json)
    }

    /// Reads an entry. Fails if it is larger than `max_bytes`.
    fn read(&self, name: &str, max_bytes: u64) -> Result<Vec<u8>> {
        let missing = || {
            corrupt("the file is no session backup, or its end is missing: export or copy it again")
                .with("missing_entry", name)
        };
        let (at, bytes) = *self.by_name.get(name).ok_or_else(missing)?;
        if bytes > max_bytes + self.key.as_ref().map_or(0, |_| Seal::BYTES as u64) {
            return Err(corrupt("an entry of the file is too long").with("entry", name).with("bytes", bytes));
        }
        let mut data = vec![0; bytes as usize];
        self.file.read_exact_at(&mut data, at).map_err(|e| unreadable(e).with("entry", name))?;
        let Some(key) = &self.key else { return Ok(data) };
        let decrypted =
            data.split_first_chunk_mut().and_then(|(seal, bytes)| key.decrypt(&Seal::from_bytes(seal), bytes).ok());
        decrypted
            .ok_or_else(|| corrupt("an entry of the file cannot be decrypted, so it is damaged").with("entry", name))?;
        Ok(data.split_off(Seal::BYTES))
    }
}

/// Returns true if the file begins with an entry of a tar archive.
fn is_tar(file: &File) -> Result<bool> {
    /// Offset and text that all tar archives since POSIX 1988 have in the header of each entry.
    const MAGIC: (u64, &[u8]) = (257, b"ustar");
    let mut magic = [0; MAGIC.1.len()];
    match file.read_exact_at(&mut magic, MAGIC.0) {
        Ok(()) => Ok(magic == MAGIC.1),
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(e) => Err(Error::new(ErrorKind::Io, "the file cannot be read").with("why", e)),
    }
}

/// Converts an error of reading the archive. Errors of the disk have a number, all others mean that the content is wrong.
pub fn unreadable(e: io::Error) -> Error {
    let kind = if e.raw_os_error().is_some() { ErrorKind::Io } else { ErrorKind::Corrupt };
    Error::new(kind, "the session backup is damaged: export or copy it again").with("why", e)
}

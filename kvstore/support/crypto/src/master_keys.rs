//! The keys of the operator. They encrypt only data keys, so a rotation does not touch the data.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use kvkeep_core::versions::FormatVersions;
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_input::secrets;
use kvkeep_input::text::{self, MAX_SMALL_FILE};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::data_key::{DataKey, KEY_BYTES, KeyId, Seal};

/// The first bytes of a wrapped key. The version follows as two decimal digits.
const MAGIC: &[u8; 6] = b"KVKKEY";
const VERSIONS: FormatVersions<u8> = FormatVersions { name: "data key", oldest: 1, current: 1 };
/// Size of a wrapped key in bytes: magic, version, seal and the encrypted key.
pub const WRAPPED_KEY_BYTES: usize = MAGIC.len() + 2 + Seal::BYTES + KEY_BYTES;
/// Time limit for `encryption.key_command`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Shortest time between two attempts to find an unknown master key.
const MIN_RELOAD_PAUSE: Duration = Duration::from_secs(10);

/// Encryption at rest. It is on if one of these settings is set. See docs/operation/encryption.md.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EncryptionSection {
    /// File with the master keys, mode 0600. A key has 64 hexadecimal digits, such as those of `openssl rand -hex 32`. The first key is the
    /// current one. Further lines have older keys during a rotation.
    pub key_file: Option<PathBuf>,
    /// Name of an environment variable with the master keys, separated by spaces.
    pub key_env: Option<String>,
    /// Shell command that prints the master keys within 30 s, for example by a call to a key management service.
    pub key_command: Option<String>,
}

/// A data key that a master key has encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrappedKey {
    seal: Seal,
    encrypted: [u8; KEY_BYTES],
}

impl WrappedKey {
    /// Returns the id of the master key.
    pub fn master(&self) -> KeyId {
        self.seal.key
    }

    /// Returns the stored form.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&MAGIC[..], format!("{:02}", VERSIONS.current).as_bytes(), &self.seal.to_bytes(), &self.encrypted].concat()
    }

    /// Reads the stored form.
    ///
    /// # Errors
    /// `Corrupt`; `Config` if a newer release has written it.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let (digits, rest) = bytes.strip_prefix(MAGIC).and_then(|rest| rest.split_at_checked(2)).ok_or_else(damaged)?;
        VERSIONS.check(String::from_utf8_lossy(digits).parse().map_err(|_| damaged())?)?;
        let read = || {
            let (seal, encrypted) = rest.split_first_chunk()?;
            Some(Self { seal: Seal::from_bytes(seal), encrypted: encrypted.try_into().ok()? })
        };
        read().ok_or_else(damaged)
    }
}

fn damaged() -> Error {
    Error::new(ErrorKind::Corrupt, "a stored data key is damaged")
}

/// The master keys, and their source.
#[derive(Debug)]
pub struct MasterKeys {
    source: EncryptionSection,
    /// Never empty. The first one is the current one.
    keys: RwLock<Vec<DataKey>>,
    searched: Mutex<Option<Instant>>,
}

impl MasterKeys {
    /// Reads the keys. `None`: encryption is off. Blocks.
    ///
    /// # Errors
    /// `Config`.
    pub fn open(source: &EncryptionSection) -> Result<Option<Self>> {
        if *source == EncryptionSection::default() {
            return Ok(None);
        }
        Ok(Some(Self { source: source.clone(), keys: RwLock::new(source.read()?), searched: Mutex::default() }))
    }

    /// Reads the keys again. After an error, the former ones stay. Blocks.
    ///
    /// # Errors
    /// `Config`.
    pub fn reload(&self) -> Result<()> {
        let keys = self.source.read()?;
        *self.keys.write() = keys;
        Ok(())
    }

    /// Returns the ids of all master keys, the current one first.
    pub fn ids(&self) -> Vec<KeyId> {
        self.keys.read().iter().map(DataKey::id).collect()
    }

    /// Returns the id of the current master key.
    pub fn current(&self) -> KeyId {
        self.keys.read()[0].id()
    }

    /// Encrypts a data key with the current master key.
    pub fn wrap(&self, key: &DataKey) -> WrappedKey {
        let mut encrypted = key.secret();
        WrappedKey { seal: self.keys.read()[0].encrypt(&mut encrypted), encrypted }
    }

    /// Decrypts a data key. If its master key is unknown, this reads the master keys again, because another node may have begun a
    /// rotation. Blocks.
    ///
    /// # Errors
    /// `Config` if the master key is missing; `Corrupt`.
    pub fn unwrap(&self, wrapped: &WrappedKey) -> Result<DataKey> {
        if !self.ids().contains(&wrapped.master()) {
            let mut searched = self.searched.lock();
            if searched.is_none_or(|at| at.elapsed() >= MIN_RELOAD_PAUSE) {
                *searched = Some(Instant::now());
                self.reload()?;
            }
        }
        let keys = self.keys.read();
        let master = keys.iter().find(|key| key.id() == wrapped.master()).ok_or_else(|| {
            Error::new(
                ErrorKind::Config,
                "the data is encrypted with another master key: add it as a further line to the master keys. A backup from before a \
                 rotation needs the key of that time",
            )
            .with("needed", wrapped.master())
            .with("current", keys[0].id())
        })?;
        let mut secret = wrapped.encrypted;
        master.decrypt(&wrapped.seal, &mut secret).map_err(|_| damaged())?;
        Ok(DataKey::from_secret(secret))
    }
}

impl EncryptionSection {
    fn read(&self) -> Result<Vec<DataKey>> {
        let bad = |message| Error::new(ErrorKind::Config, message);
        match self {
            Self { key_file: Some(path), key_env: None, key_command: None } => {
                secrets::read(path, "encryption.key_file", parse_keys)
            }
            Self { key_file: None, key_env: Some(name), key_command: None } => {
                // The error does not have the name, because it may be a key by mistake.
                let missing = || bad("the environment variable that encryption.key_env names is not set");
                let keys = std::env::var_os(name).ok_or_else(missing)?;
                parse_keys(keys.as_encoded_bytes()).map_err(|e| e.with("setting", "encryption.key_env"))
            }
            Self { key_file: None, key_env: None, key_command: Some(command) } => {
                parse_keys(&output_of(command)?).map_err(|e| e.with("setting", "encryption.key_command"))
            }
            _ => Err(bad("set only one of encryption.key_file, encryption.key_env and encryption.key_command")),
        }
    }
}

/// Returns the keys in a file, a variable or the output of a command. There is at least one.
fn parse_keys(bytes: &[u8]) -> Result<Vec<DataKey>> {
    let bad = |message| Error::new(ErrorKind::Config, message);
    let mut keys = Vec::new();
    for (number, line) in (1usize..).zip(secrets::decode(bytes)?.lines()) {
        for field in secrets::fields(secrets::without_comment(line).map_err(|e| e.with("line", number))?) {
            let mut secret = [0; KEY_BYTES];
            hex::decode_to_slice(field.strip_prefix("0x").unwrap_or(field), &mut secret).map_err(|_| {
                bad("each master key must have 64 hexadecimal digits, and a comment must begin with `#`: `openssl rand -hex 32` \
                     makes a key")
                .with("line", number)
                .with("characters", field.chars().count())
            })?;
            keys.push(DataKey::from_secret(secret));
        }
    }
    if keys.is_empty() {
        return Err(bad("no master key was found: `openssl rand -hex 32` makes one"));
    }
    Ok(keys)
}

/// Runs a command. Its errors go to the standard error of this process.
fn output_of(command: &str) -> Result<Vec<u8>> {
    let failed = |cause: &dyn std::fmt::Display| {
        Error::new(ErrorKind::Config, "encryption.key_command has failed: run it as the user of this program")
            .with("cause", cause)
    };
    let mut shell = Command::new("/bin/sh");
    let mut child =
        shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().map_err(|e| failed(&e))?;
    let (stdout, (done, printed)) = (child.stdout.take(), mpsc::channel());
    std::thread::spawn(move || done.send(stdout.map(|output| text::take(output, MAX_SMALL_FILE))));
    let until = Instant::now() + COMMAND_TIMEOUT;
    let text = printed.recv_timeout(COMMAND_TIMEOUT);
    while child.try_wait().map_err(|e| failed(&e))?.is_none() && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(2));
    }
    // This has no effect if the command has ended.
    let _ = child.kill();
    match (child.wait().map_err(|e| failed(&e))?, text) {
        (status, Ok(Some(Ok(text)))) if status.success() => Ok(text),
        (_, Ok(Some(Err(_)))) => Err(failed(&format_args!("it printed more than {MAX_SMALL_FILE}"))),
        _ if Instant::now() >= until => Err(failed(&"it took longer than 30 s")),
        (status, _) => Err(failed(&status)),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns master keys that consist of these digits.
    pub(crate) fn masters(digits: &str) -> MasterKeys {
        let keys: Vec<_> = digits.chars().map(|digit| digit.to_string().repeat(64)).collect();
        open(&format!("echo {}", keys.join(" "))).unwrap().unwrap()
    }

    fn open(command: &str) -> Result<Option<MasterKeys>> {
        MasterKeys::open(&EncryptionSection { key_command: Some(command.into()), ..Default::default() })
    }

    #[test]
    fn a_key_is_unwrapped_by_any_list_with_its_master_key_and_by_no_other() {
        let key = DataKey::generate();
        let wrapped = WrappedKey::from_bytes(&masters("a").wrap(&key).to_bytes()).unwrap();
        assert_eq!(masters("ba").unwrap(&wrapped).unwrap().secret(), key.secret());
        assert_eq!(masters("b").unwrap(&wrapped).unwrap_err().kind(), ErrorKind::Config);
    }

    #[test]
    fn ordinary_forms_give_the_same_keys_in_the_same_order() {
        let (a, b) = ("a".repeat(64), "b".repeat(64));
        let utf16 = format!("\u{feff}{a}\r\n{b}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [
            format!("\u{feff}{a} \r\n\r\n\u{feff}{b}").into_bytes(),
            format!("# since May\n{a} # current\n#{a}\n\t{b}#old\n").into_bytes(),
            format!("\"{}\", 0x{b};", a.to_uppercase()).into_bytes(),
            utf16,
        ] {
            assert_eq!(parse_keys(&bytes).unwrap().iter().map(DataKey::id).collect::<Vec<_>>(), masters("ab").ids());
        }
    }

    #[test]
    fn a_wrong_key_is_named_by_its_line_and_is_not_quoted() {
        let key = "c".repeat(64);
        for (line, cause) in [
            (key[1..].to_owned(), "characters=63"),
            (format!("{key} old"), "a comment must begin"),
            (format!("{key}\u{200b}"), "U+200B"),
        ] {
            let error = parse_keys(format!("{key}\n{line}").as_bytes()).unwrap_err().to_string();
            assert!(error.contains(cause) && error.contains("line=2") && !error.contains("cccc"), "{error}");
        }
    }

    #[test]
    fn a_command_that_fails_or_prints_no_key_is_refused_without_showing_its_output() {
        let key = "c".repeat(64);
        for command in
            [format!("echo {key}; exit 1"), format!("echo {key}c"), "true".to_owned(), "cat /dev/zero".to_owned()]
        {
            let error = open(&command).unwrap_err().to_string();
            assert!(error.starts_with("config") && !error.contains("cccc"), "{error}");
        }
    }
}

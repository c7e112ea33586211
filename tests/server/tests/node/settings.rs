//! Flags, variables and files as people write them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use kvkeep_client::{Call, Client, ClientConfig};
use kvkeep_core::Durability;
use kvkeep_core::access::TokenHash;
use kvkeep_tests::node::binary;
use kvkeep_tests::{Node, Options, certificate, layouts, payload, skipped};

use super::{found, namespace, store};

/// Runs `kvkeepd` in a folder. Returns its standard output and error, or only the latter if it fails.
fn kvkeepd(folder: &Path, arguments: &str, variables: &[(&str, &str)]) -> Result<(String, String), String> {
    let mut command = Command::new(binary("kvkeepd"));
    command.current_dir(folder).env_clear().env("KVKEEP_NVME_BYTES", "64M").envs(variables.iter().copied());
    let output = command.args(arguments.split(' ')).output().unwrap();
    let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok((out, error)) } else { Err(error) }
}

/// Saves text as PowerShell does: UTF-16 with a byte order mark and CRLF.
fn save(path: &Path, text: &str) {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    fs::write(path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

#[test]
fn flags_and_variables_take_the_same_forms_as_the_file() {
    let folder = tempfile::tempdir().unwrap();
    let show = |flags: &str, variables| kvkeepd(folder.path(), &format!("config show {flags}"), variables);
    let clean = "--nvme-bytes 7680000000000 --dram-bytes 1536MiB --exit-when-idle-ms 90000 --no-io-uring --policy lru";
    let expected = show(clean, &[]).unwrap();
    assert!(expected.0.contains("exit_when_idle_ms = 90000") && expected.1.is_empty(), "{expected:?}");
    let flags = "--nvme-bytes 7.68TB --dram-bytes 1.5G --exit-when-idle-ms 1m30s --no-io-uring --policy LRU";
    assert_eq!(show(flags, &[]).unwrap(), expected);
    let variables = [("KVKEEP_DRAM_BYTES", "\"1.5 Gi\"\r"), ("KVKEEP_NO_IO_URING", "1"), ("KVKEEP_NO_NVME", "False")];
    save(&folder.path().join("file"), "policy = 'lru'\n[listen]\nexit_when_idle_ms = '90s'\n");
    assert_eq!(show("--config file --nvme-bytes 7680GB", &variables).unwrap(), expected);
    let refusal = show("--no-nvme", &[("KVKEEP_DRAM_BYTES", "1.5")]).unwrap_err();
    assert!(refusal.contains("KVKEEP_DRAM_BYTES") && refusal.contains("add a unit"), "{refusal}");
}

#[test]
fn a_value_without_its_unit_is_questioned_with_the_line_that_sets_it() {
    let folder = tempfile::tempdir().unwrap();
    save(&folder.path().join("file"), "[dram]\nbytes = 16\n[nvme]\nkeep_free_bytes = 4\n");
    let show = |flags: &str| kvkeepd(folder.path(), &format!("--config file config show{flags}"), &[]);
    let refusal = show("").unwrap_err();
    assert!(refusal.ends_with("with a unit, as in 16GiB (dram.bytes=16, path=file, line=2)\n"), "{refusal}");
    let refusal = show(" --dram-bytes 32").unwrap_err();
    assert!(refusal.ends_with("(dram.bytes=32)\n"), "the file is not to blame: {refusal}");
    let (shown, warnings) = show(" --dram-bytes 1G").unwrap();
    assert!(shown.contains("keep_free_bytes = \"4\""), "{shown}");
    assert!(
        warnings.contains("add a unit") && warnings.contains("nvme.keep_free_bytes, path=file, line=4"),
        "{warnings}"
    );
}

#[tokio::test]
async fn sizes_that_are_no_multiple_of_a_page_keep_their_blocks_through_restarts() {
    let nvme = "segment_bytes = '17.1MB'".into();
    let mut node = Node::start(Options { dram_bytes: 100_000_001, nvme_bytes: 70_000_003, nvme, ..Options::default() });
    let keys = payload::prefix(1, 20);
    let layout = layouts::any_size(1 << 20);
    store(&namespace(&node.client().await, &layout).await, &keys, 1 << 20, Durability::Durable).await;
    node.kill();
    node.restart();
    node.terminate().await;
    node.restart();
    assert_eq!(found(&namespace(&node.client().await, &layout).await, &keys, 1 << 20).await, keys.len());
}

#[tokio::test]
async fn secrets_that_powershell_has_saved_work_on_both_sides() {
    const TOKEN: &str = "0123456789abcdef";
    let mut node = Node::new(Options::default());
    let [cert, key, tokens, master] = ["cert.pem", "key.pem", "tokens", "master"].map(|name| node.beside(name));
    if !certificate(&cert, &key) {
        return skipped("no openssl");
    }
    [&cert, &key].into_iter().for_each(|pem| save(pem, &fs::read_to_string(pem).unwrap()));
    save(&tokens, &format!("acme, SHA256:{}, Admin\n", TokenHash::of(TOKEN.as_bytes())));
    save(&master, &format!("# since May\n{} \n", "ab".repeat(32)));
    let files = [("--tls-cert", &cert), ("--tls-key", &key), ("--tokens-file", &tokens), ("--key-file", &master)];
    node.options_mut().arguments = files.map(|(flag, path)| format!("{flag}={}", path.display())).into();
    node.restart();
    let config = ClientConfig {
        token: Some(format!("\u{feff}{TOKEN}\r\n")),
        ca_file: Some(cert),
        ..super::patient(format!("https://{}", node.endpoint()))
    };
    let client = Client::connect(config).await.unwrap();
    assert_eq!(client.hello().tenant, "acme");
    assert_eq!(client.admin().master_keys(false, &Call::default()).await.unwrap().len(), 1);
    store(&namespace(&client, &layouts::any_size(4096)).await, &payload::prefix(1, 1), 4096, Durability::Durable).await;
}

#[test]
fn a_check_reads_every_file_that_the_start_needs() {
    let folder = tempfile::tempdir().unwrap();
    save(&folder.path().join("short"), "hunter2\n");
    for (flags, cause) in [
        ("--nodes-listen 127.0.0.1:7073 --node-secret short", "at least 16 bytes"),
        ("--key-file short", "line=1"),
        ("--tls-cert short --tls-key short", "BEGIN CERTIFICATE"),
        ("--plan short", "cannot read the plan"),
    ] {
        let said =
            kvkeepd(folder.path(), &format!("config check --no-nvme --dram-bytes 64M {flags}"), &[]).unwrap_err();
        assert!(said.contains(cause) && said.contains("=short") && !said.contains("hunter2"), "{said}");
    }
}

#[tokio::test]
async fn the_text_of_users_stays_text_in_the_log_and_in_errors() {
    let variables = [("KVKEEP_LOG", "warn,kvkeep_node::api::hello=debug"), ("KVKEEP_A\nFORGED", "")];
    let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let node = Node::start(Options { environment, ..Options::default() });
    node.client_with(|config| config.name = "a\u{9b}2J\u{202e}b".into()).await;
    let log = node.log();
    assert!(log.contains(r"client=a\u{9b}2J\u{202e}b") && log.contains(r"KVKEEP_A\nFORGED"), "{log}");

    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a\x1b[2J"), r#""b\u001b[2J" = 1"#).unwrap();
    let said = kvkeepd(folder.path(), "config show --config a\x1b[2J", &[]).unwrap_err();
    assert!(said.contains(r"setting=b\u{1b}[2j") && said.contains(r"path=a\u{1b}[2J"), "{said}");
}

#[test]
fn a_low_limit_of_open_files_is_named_as_the_cause() {
    let wrapper = ["sh", "-c", r#"ulimit -n 512 && exec "$@""#, "sh"].map(str::to_owned).into();
    let log = Node::start(Options { wrapper, ..Options::default() }).log();
    // Without io_uring, there is no table of files that the limit could prevent.
    assert!(log.contains("the limit of open files is below 1024") || log.contains("io_uring is refused"), "{log}");
}

//! Tests of `kvkeepctl token` with a tokens file. The tests in `tests/server/tests/node/access.rs` have a server that uses it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use kvkeep_core::Role;
use kvkeep_core::access::TokenHash;
use kvkeep_input::tokens::parse_tokens;

const OLD: &str = "0123456789abcdef";

fn token(file: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvkeepctl"));
    command.arg("token").args(arguments).arg("--file").arg(file).output().expect("the program starts")
}

fn printed(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[test]
fn a_token_is_printed_once_and_its_hash_is_added_to_a_private_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("tokens");
    let write = printed(&token(&file, &["create", "acme"]));
    let admin = printed(&token(&file, &["create", "ops", "--role", "admin"]));
    assert_eq!(fs::metadata(&file).expect("the file").permissions().mode() & 0o777, 0o600);
    let text = fs::read_to_string(&file).expect("the file");
    assert!(!text.contains(&write) && !text.contains(&admin), "{text}");
    let tokens = parse_tokens(&text).expect("a valid file");
    let expected = [("acme", &write, Role::Write), ("ops", &admin, Role::Admin)];
    for ((_, found), (tenant, secret, role)) in tokens.iter().zip(expected) {
        assert_eq!((found.tenant.as_str(), found.hash, found.role), (tenant, TokenHash::of(secret.as_bytes()), role));
        assert!(!found.is_plain);
    }
    for wrong in [&["create", "two words"][..], &["create", "acme", "--role", "root"]] {
        assert!(!token(&file, wrong).status.success());
    }
    assert_eq!(fs::read_to_string(&file).expect("the file"), text, "a failed command changes nothing");
}

#[test]
fn tokens_are_removed_by_id_and_old_ones_hashed_with_their_comments() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("tokens");
    fs::write(&file, format!("# ours\nacme {OLD} # engine 7\nops {OLD}0 admin\n")).expect("a file");
    printed(&token(&file, &["hash"]));
    let text = fs::read_to_string(&file).expect("the file");
    assert!(text.starts_with("# ours\nacme sha256:9f9f5111") && text.contains(" write # engine 7\n"), "{text}");
    assert!(!text.contains(OLD), "{text}");

    let list = printed(&token(&file, &["list"]));
    assert!(list.contains("9f9f5111") && list.contains("admin"), "{list}");
    assert!(!token(&file, &["remove", "00000000"]).status.success());
    let said = String::from_utf8(token(&file, &["remove", OLD]).stderr).expect("text");
    assert!(said.contains("not the token itself") && !said.contains(OLD), "{said}");
    printed(&token(&file, &["remove", "9f9f5111"]));
    let left = fs::read_to_string(&file).expect("the file");
    assert!(left.starts_with("# ours\nops ") && left.lines().count() == 2, "{left}");
    let last = token(&file, &["remove", &TokenHash::of(format!("{OLD}0").as_bytes()).id()]);
    assert!(String::from_utf8_lossy(&last.stderr).contains("the last token"), "{last:?}");
}

#[test]
fn a_file_that_powershell_has_saved_keeps_its_tokens_when_one_is_added() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("tokens");
    let saved = format!("\u{feff}acme, {OLD}, Admin\r\n");
    fs::write(&file, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).expect("a file");
    assert!(printed(&token(&file, &["list"])).contains("9f9f5111"));
    printed(&token(&file, &["create", "ops"]));
    printed(&token(&file, &["hash"]));
    let text = fs::read_to_string(&file).expect("UTF-8");
    assert!(text.starts_with(&format!("acme sha256:{} admin\nops sha256:", TokenHash::of(OLD.as_bytes()))), "{text}");
}

#[test]
fn an_endpoint_with_a_token_or_only_a_path_gets_its_remedy_and_no_token_is_quoted() {
    let with_token = format!("http://ops:{OLD}@127.0.0.1:0");
    for (endpoint, remedy) in
        [(&*with_token, "set KVKEEP_TOKEN"), ("/nonexistent/a@b/kvkeepd.sock", "write unix:/PATH")]
    {
        let output = Command::new(env!("CARGO_BIN_EXE_kvkeepctl")).args(["--endpoint", endpoint, "status"]).output();
        let said = String::from_utf8(output.expect("the program starts").stderr).expect("text");
        assert!(said.contains(remedy) && !said.contains(OLD), "{said}");
    }
}

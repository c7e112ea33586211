//! The text of users stays text in every output. These tests are here because the archive and the keys show names, too.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Command;

use kvkeep_client::sessions::OpenSession;
use kvkeep_client::{Call, LookupQuery};
use kvkeep_core::KvLayout;
use kvkeep_core::ids::RequestId;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::layouts;
use kvkeep_tests::node::Node;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::Value;

use crate::support::{BLOCK_BYTES, Vault, archived, ask, durable, extend, keys};

/// Changes the colour in two ways, erases a character, and reverses the rest of the line.
const TEXT: &str = "x\x1b[31m\u{9b}31m\x7f\u{202e}";
/// What is left for names, in which the server refuses control characters.
const NAME: &str = "x\u{202e}";

fn kvkeepctl(node: &Node, args: &str) -> Command {
    let mut command = Command::new(kvkeep_tests::node::binary("kvkeepctl"));
    command.env_clear().current_dir(node.beside("")).args(["--endpoint", &node.endpoint()]);
    command.args(args.replace("TEXT", TEXT).replace("NAME", NAME).split(' '));
    command
}

/// Checks that an output shows the last character of [`TEXT`] and [`NAME`] as `escape`, and has none of them as they are.
fn assert_escaped(args: &str, output: &str, escape: &str) {
    let is_raw = output.contains(['\x1b', '\u{9b}', '\x7f', '\u{202e}']);
    assert!(output.contains(escape) && !is_raw, "{args}: {output:?}");
}

/// Returns what a command asks in a terminal, and answers no.
fn question(node: &Node, args: &str) -> String {
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&terminal).and_then(|()| unlockpt(&terminal)).unwrap();
    let name = ptsname(&terminal, Vec::new()).unwrap();
    let inside = File::options().read(true).write(true).open(name.to_str().unwrap()).unwrap();
    let mut outside = File::from(terminal);
    outside.write_all(b"no\n").unwrap();
    let status = kvkeepctl(node, args).stdin(inside.try_clone().unwrap()).stderr(inside).status().unwrap();
    assert_eq!(status.code(), Some(1), "{args}");
    BufReader::new(outside).lines().map_while(Result::ok).find(|line| line.contains("[y/N]")).expect(args)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_passes_control_characters_to_the_terminal() {
    let vault = Vault::new();
    vault.set_keys("1");
    let mut node = Cluster::start(0, vault.encrypted_options()).next_node();
    *node.options_mut().arguments.iter_mut().find(|argument| *argument == "node-1").unwrap() = NAME.into();
    node.restart();
    let node = &node;
    ask(node, &format!("tenant set-quota {NAME} --nvme 32MiB"));
    let client = node.client_with(|config| config.tenant = Some(NAME.into())).await;
    let layout = KvLayout { model: NAME.into(), ..layouts::plain(BLOCK_BYTES as u64) };
    let ns = client.register_namespace(NAME, &layout, NAME).await.unwrap();
    let open = OpenSession { attributes: [(TEXT.into(), TEXT.into())].into(), ..durable() };
    ns.sessions().open(NAME, &open, &Call::default()).await.unwrap();
    extend(&ns, NAME, 1, 0..2).await.unwrap();
    let call = Call::of(RequestId::new(TEXT.as_bytes()).unwrap());
    ns.lookup(&LookupQuery { keys: keys(1, 0..2), ..LookupQuery::default() }, &call).await.unwrap();
    archived(node).await;

    for args in [
        "status",
        "doctor --data-dir TEXT",
        "cluster status",
        "node list",
        "node show 1",
        "tenant list",
        "tenant show NAME",
        "tenant show TEXT",
        "namespace list",
        "namespace show NAME/NAME",
        "namespace show TEXT",
        "block list -n TEXT",
        "explain --request TEXT-unknown",
        "session list",
        "session show NAME",
        "session explain NAME",
        "session restore NAME",
        "session pin NAME",
        "session hint NAME --paused",
        "session fork NAME NAME2",
        "session tokens NAME3",
        "session export NAME TEXT --unencrypted --overwrite",
        "session import TEXT",
        "session import TEXT-missing",
        "session delete NAME2 --yes --ignore-not-found",
        "archive list",
        "archive restore TEXT",
        "encryption rotate-file TEXT --key-file TEXT-missing",
        "codec probe TEXT-missing",
        "token list --file TEXT-missing",
        "demo --kvkeepd TEXT-missing",
        "man /dev/null/TEXT",
        "namespace drop-blocks NAME --yes",
    ] {
        let printed = |flags: &[&str]| {
            let output = kvkeepctl(node, args).args(["--tenant", NAME]).args(flags).output().unwrap();
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };
        assert_escaped(args, &printed(&[]), r"\u{202e}");
        let json = printed(&["--json"]);
        assert_escaped(args, &json, r"\u202e");
        assert!(json.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()), "{args}: {json}");
    }
    assert_eq!(ask(node, &format!("--tenant {NAME} session show {NAME}"))["attributes"][TEXT], TEXT);

    for args in
        ["session delete NAME", "namespace remove NAME", "namespace drop-blocks NAME", "encryption delete-keys NAME"]
    {
        assert_escaped(args, &question(node, &format!("--tenant NAME {args}")), r"\u{202e}");
    }
    for args in ["session show a TEXT", "fsck --wait-s TEXT"] {
        let output = kvkeepctl(node, args).env("CLICOLOR_FORCE", "1").output().unwrap();
        assert_escaped(args, &String::from_utf8(output.stderr).unwrap(), r"\u{202e}");
    }
}

//! `--dry-run`. Those of `archive take-over` and `archive accept-loss` are also tested in `owners` and `losses`.

use kvkeep_tests::Node;
use kvkeep_waiting::eventually;

use crate::idle::{RECORDS_LEAVE, all_leave, large};
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_names_the_loss_without_a_terminal_and_changes_nothing_even_with_yes() {
    let vault = Vault::new();
    vault.set_keys("a");
    let node = Node::start(large(vault.encrypted_options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    session(&ns, "a", 1, 3).await;
    session(&ns, "b", 2, 1).await;
    all_leave(&ns).await;
    for (command, loss) in [
        ("archive prune --older-than 0s --idle", "delete 2 sessions that exist only in the archive (2 idle"),
        ("archive prune --older-than 0s", "delete no session"),
        ("archive prune", "delete no session"),
        ("archive take-over", "lose nothing"),
        ("archive accept-loss --all", "0 archived sessions"),
        ("namespace remove test --force", "and 2 sessions"),
        ("namespace drop-blocks --all", "of 1 namespace, and keep all sessions"),
        ("encryption delete-keys default", "the tenant default and 2 sessions"),
        ("session delete a", "(durable, 3 blocks, 48 tokens)"),
    ] {
        for flags in ["--dry-run", "--dry-run --yes"] {
            let shown = ask(&node, &format!("{command} {flags}"));
            assert!(shown["would"].as_str().is_some_and(|would| would.contains(loss)), "{command}: {shown}");
        }
    }
    for call in ["PruneArchive", "TakeOverArchive", "AcceptLoss", "RemoveNamespace", "UpdateWeights", "Delete"] {
        assert!(!node.log().contains(call), "{call} is in the audit log");
    }
    ask(&node, "session restore a");
    assert_session(&ns, "a", &[(1, 0..3)]).await;
    ask(&node, "session delete a --yes");
    eventually("a real deletion is logged", async || node.log().contains("DeleteSession")).await;
}

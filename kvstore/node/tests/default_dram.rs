//! The default size of the DRAM tier follows the available memory, but never locks a server out of its stored data.

use kvkeep_core::Durability;
use kvkeep_core::size::ByteSize;
use kvkeep_node::config::Config;
use kvkeep_tests::blocks::{found, store};
use kvkeep_tests::{Node, Options, layouts, payload};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_is_raised_for_a_large_durable_part() {
    const LARGE: usize = 10 << 20;
    let mut node = Node::start(Options::default());
    let keys = payload::prefix(1, 1);
    let layout = layouts::any_size(32 << 20);
    let ns = node.client().await.register_namespace("chat", &layout, "weights-1").await.unwrap();
    store(&ns, &keys, LARGE, Durability::Durable).await;
    node.terminate().await;

    let config = Config { data_dir: node.data_dir().to_owned(), ..Config::default() };
    assert_eq!(config.dram_for_stored_parts(400 << 20), ByteSize::mib(100));
    let raised = config.dram_for_stored_parts(260 << 20);
    assert_eq!(raised, ByteSize::mib(80));
    node.options_mut().dram_bytes = raised.0;
    node.restart();
    let ns = node.client().await.register_namespace("chat", &layout, "weights-1").await.unwrap();
    assert_eq!(found(&ns, &keys, LARGE).await, 1);
}

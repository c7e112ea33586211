//! Compares the server's CPU time for a call among 1,000 tenants with that among four. Each tenant keeps 256 KiB in 1 GiB of DRAM.
//!
//! After `make build`: `cargo run --release -p kvkeep-bench --example tenant_cost -- --kvkeepd target/release/kvkeepd`

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use kvkeep_bench::blocks::{block, keys, namespace, store, wrong_bytes};
use kvkeep_bench::measure::{median, open_files};
use kvkeep_bench::node::{Node, NodeArgs, secret_file};
use kvkeep_client::{Call, ClientConfig, GetItem, LookupQuery, Namespace, Put};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::NamedTempFile;

const BLOCKS: u64 = 4;
const BLOCK_BYTES: u64 = 64 << 10;
const FEW_TENANTS: u16 = 4;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    node: NodeArgs,
    /// Tenants of the second server
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(5..1024))]
    tenants: u16,
    /// Calls of each kind in a round
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1000..))]
    calls: u32,
    /// Rounds, in which the servers take turns
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Lookup,
    Get,
    RemoveAndPut,
}

/// A server without NVMe, so that every hit comes from DRAM, and a client for each of its tenants.
struct Host {
    node: Node,
    tenants: Vec<Namespace>,
    _tokens: NamedTempFile,
}

impl Host {
    async fn start(flags: &Flags, count: u16, put: &Put) -> Result<Self> {
        let token = |n| format!("the-token-of-tenant-{n}");
        let tokens = secret_file(&Vec::from_iter((0..count).map(|n| format!("tenant-{n} {}", token(n)))).join("\n"))?;
        let settings = format!("[auth]\ntokens_file = {:?}\n[listen]\nmax_connections = 4096\n", tokens.path());
        let node = flags.node.start_with(&count.to_string(), &settings, &["--dram-bytes", "1GiB", "--no-nvme"]).await?;
        let mut tenants = Vec::new();
        for n in 0..count {
            let config = ClientConfig { token: Some(token(n)), ..node.client_config() };
            let tenant = namespace(config, "chat", BLOCK_BYTES).await?;
            store(&tenant, put).await?;
            tenants.push(tenant);
        }
        Ok(Self { node, tenants, _tokens: tokens })
    }

    /// Lets the tenants call in turn, and returns the server's CPU time for each call, in microseconds.
    async fn measure(&self, operation: Operation, calls: u32, put: &Put) -> Result<f64> {
        let query = LookupQuery::of(keys(0..BLOCKS));
        let items = Vec::from_iter(query.keys.iter().cloned().map(GetItem::of));
        let call = Call::default();
        let before = self.node.cpu_seconds();
        for tenant in self.tenants.iter().cycle().take(calls as usize) {
            match operation {
                Operation::Lookup => {
                    let found = tenant.lookup(&query, &call).await?.prefix_blocks;
                    ensure!(u64::from(found) == BLOCKS, "a tenant has only {found} of its {BLOCKS} blocks in DRAM");
                }
                Operation::Get => {
                    for (id, part) in (0..).zip(tenant.get(&items, None, &call).await?) {
                        ensure!(
                            part.is_hit() && wrong_bytes(id, BLOCK_BYTES, &part.data) == 0,
                            "a block is missing or wrong"
                        );
                    }
                }
                Operation::RemoveAndPut => {
                    tenant.remove(&query.keys, &call).await?;
                    store(tenant, put).await?;
                }
            }
        }
        Ok((self.node.cpu_seconds() - before) * 1e6 / f64::from(calls))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let flags = Flags::parse();
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).context("raise the limit of open files")?;
    let put = Put { blocks: (0..BLOCKS).map(|id| block(id, BLOCK_BYTES)).collect(), ..Put::default() };
    let hosts = [Host::start(&flags, FEW_TENANTS, &put).await?, Host::start(&flags, flags.tenants, &put).await?];
    for operation in [Operation::Lookup, Operation::Get, Operation::RemoveAndPut] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..flags.rounds {
            for (host, times) in hosts.iter().zip(&mut times) {
                times.push(host.measure(operation, flags.calls, &put).await?);
            }
        }
        let [few, many] = times.map(|times| median(&times));
        let ratio = many / few;
        println!(
            "{operation:?}: {few:.0} us with {FEW_TENANTS} tenants, {many:.0} us with {}, ratio {ratio:.2}",
            flags.tenants
        );
    }
    for host in hosts {
        println!("descriptors with {} tenants: {}", host.tenants.len(), open_files(host.node.pid).unwrap_or(0));
        host.node.kill().await?;
    }
    Ok(())
}

//! The real device, on the cards of tests/rdma/cards.py. `tests/rdma/run` runs these tests one by one in its guest.

#[path = "../../rdma/tests/cards/slots.rs"]
mod slots;

use std::fs;
use std::process::Command;
use std::time::Duration;

use kvkeep_rdma::{Card, CardOptions, ErrorKind, ProbeBuffer, RemoteAddress, Result, read_to_vec};
use kvkeep_waiting::eventually;
use slots::{Slot, connected, pattern};
use tokio::time::{sleep, timeout};

const LEN: usize = 20_000;

fn open_with(name: &str, options: CardOptions) -> Result<Card> {
    kvkeep_verbs::install();
    Card::open(&CardOptions { name: name.to_owned(), ..options })
}

fn open(name: &str) -> Result<Card> {
    open_with(name, CardOptions::default())
}

fn run(command: &str) {
    assert!(Command::new("sh").args(["-ec", command]).status().expect("a shell").success(), "{command}");
}

#[tokio::test]
async fn cards_with_different_mtus_read_over_ipv4_and_ipv6() -> Result<()> {
    for (near, far, address) in [("a4", "b4:1", "192.0.2.2"), ("a6", "b6", "2001:db8::2")] {
        let reader = open_with(near, CardOptions { mtu: Some(1024), traffic_class: 104, ..CardOptions::default() })?;
        let holder = open(far)?;
        assert!(holder.port()?.to_string().ends_with(&format!("({address}), MTU 4096")));
        let source = ProbeBuffer::new(&holder, pattern(LEN))?;
        let (pair, _far) = connected(&reader, &holder)?;
        assert_eq!(read_to_vec(&reader, &pair, source.address(), LEN).await?, pattern(LEN));
    }
    Ok(())
}

#[tokio::test]
async fn more_reads_than_the_queue_holds_all_arrive() -> Result<()> {
    let reader = open("a4")?;
    let holder = open("b4")?;
    let bytes = pattern(LEN);
    let source = ProbeBuffer::new(&holder, bytes.clone())?;
    let slots = (0..300).map(|_| Slot::new(&reader, 16)).collect::<Result<Vec<_>>>()?;
    let (pair, _far) = connected(&reader, &holder)?;
    let from = |offset| RemoteAddress { address: source.address().address + offset, ..source.address() };
    let reads: Vec<_> =
        slots.iter().zip(0..).map(|(slot, offset)| pair.read(slot.lend(), &slot.registration, from(offset))).collect();
    for (index, read) in reads.into_iter().enumerate() {
        let (_loan, result) = read.await;
        result?;
        assert_eq!(slots[index].bytes(), bytes[index..][..16]);
    }
    Ok(())
}

#[tokio::test]
async fn a_cancelled_read_keeps_its_buffer_until_it_has_arrived_or_is_flushed() -> Result<()> {
    let reader = open("a4")?;
    let holder = open("b4")?;
    let source = ProbeBuffer::new(&holder, pattern(LEN))?;
    for is_aborted in [false, true] {
        let slot = Slot::new(&reader, LEN)?;
        let pair = reader.queue_pair()?;
        // It ignores requests until it is connected.
        let far = holder.queue_pair()?;
        pair.connect(&far.endpoint())?;
        drop(pair.read(slot.lend(), &slot.registration, source.address()));
        assert!(!slot.is_released());
        if is_aborted {
            pair.abort();
            eventually("the slot is released", async || slot.is_released()).await;
        }
        far.connect(&pair.endpoint())?;
        eventually("the slot is released", async || slot.is_released()).await;
        // The card would repeat its request within this time.
        sleep(Duration::from_secs(1)).await;
        assert!(slot.is_released());
    }
    Ok(())
}

#[tokio::test]
async fn a_stale_key_or_a_silent_peer_breaks_the_pair() -> Result<()> {
    let reader = open("a4")?;
    let holder = open("b4")?;
    let stale = ProbeBuffer::new(&holder, pattern(LEN))?.address();
    for kind in [ErrorKind::Refused, ErrorKind::Unreachable] {
        let (pair, far) = connected(&reader, &holder)?;
        let _far = (kind == ErrorKind::Refused).then_some(far);
        assert_eq!(read_to_vec(&reader, &pair, stale, LEN).await.unwrap_err().kind, kind);
        assert_eq!(pair.failure().unwrap().kind, kind);
    }
    Ok(())
}

#[tokio::test]
async fn a_card_repeats_a_lost_request_twice_before_the_reader_gives_up() -> Result<()> {
    let read_timeout = Duration::from_millis(250);
    let reader = open_with("a4", CardOptions { read_timeout: Some(read_timeout), ..CardOptions::default() })?;
    let (pair, _) = connected(&reader, &open("b4")?)?;
    let slot = Slot::new(&reader, 16)?;
    let counter = || fs::read_to_string("/sys/class/infiniband/a4/ports/1/hw_counters/sent_pkts").unwrap();
    let sent = || counter().trim().parse::<u64>().unwrap();
    let before = sent();
    let read = pair.read(slot.lend(), &slot.registration, RemoteAddress { key: 0, address: 0 });
    // The guest's clock counts instructions, so the load of the host does not matter.
    assert!(timeout(read_timeout, read).await.is_err(), "the card has given up first");
    let attempts = sent() - before;
    assert!(attempts >= 3, "{attempts} attempts");
    Ok(())
}

#[tokio::test]
async fn the_service_level_reaches_the_driver_and_the_partition_must_exist() -> Result<()> {
    // Soft-RoCE discards the service level, so a probe in the kernel reads it from `rdma_ah_attr`.
    run("mount -t tracefs tracefs /sys/kernel/tracing; cd /sys/kernel/tracing
        echo 'p:path rxe_av_from_attr level=+32($arg3):u8' >kprobe_events; echo 1 >events/kprobes/path/enable");
    connected(&open_with("a4", CardOptions { service_level: 11, ..CardOptions::default() })?, &open("b4")?)?;
    let trace = fs::read_to_string("/sys/kernel/tracing/trace").unwrap();
    run("echo 0 >/sys/kernel/tracing/events/kprobes/path/enable");
    let levels = Vec::from_iter(trace.lines().filter_map(|line| Some(line.split_once(" level=")?.1)));
    assert_eq!(levels, ["11", "0"], "{trace}");

    // Like all RoCE cards, it has only the default partition.
    let error = open_with("a4", CardOptions { pkey_index: 1, ..CardOptions::default() })?.queue_pair().unwrap_err();
    assert_eq!(error.cause, "a4 has no partition with index 1");
    assert!(error.remedy.ends_with("to 0 (key 0xffff)"), "{error}");
    Ok(())
}

#[tokio::test]
async fn a_removed_card_reports_its_reset_and_can_be_opened_again() -> Result<()> {
    run("ip link add old type veth peer new; rdma link add passing type rxe netdev old");
    let card = open("passing")?;
    let source = ProbeBuffer::new(&card, pattern(LEN))?;
    assert!(!card.is_reset());
    // It waits until the card is closed.
    let mut removal = Command::new("rdma").args(["link", "delete", "passing"]).spawn().expect("iproute2");
    eventually("the reset is noticed", async || card.is_reset()).await;
    assert_eq!(card.queue_pair().unwrap_err().kind, ErrorKind::Reset);
    drop((card, source));
    assert!(removal.wait().expect("its status").success());
    run("rdma link add passing type rxe netdev old");
    assert_eq!(open("passing")?.port().unwrap_err().kind, ErrorKind::PortDown);
    run("rdma link delete passing; ip link delete old");
    Ok(())
}

#[tokio::test]
async fn errors_name_their_cause() -> Result<()> {
    assert!(open("mlx5_0").unwrap_err().cause.ends_with("this host has a4, a6, b4, b6"));
    assert!(open("a4:2").unwrap_err().cause.contains("no port 2"));
    assert_eq!(connected(&open("a4")?, &open("b6")?).unwrap_err().kind, ErrorKind::Address);

    run("ip link add near type veth peer far; rdma link add spare type rxe netdev near");
    run("mv /dev/infiniband /dev/hidden");
    let hidden = open("spare");
    run("mv /dev/hidden /dev/infiniband");
    assert!(hidden.unwrap_err().cause.contains("/dev/infiniband"));
    let card = open("spare")?;
    assert_eq!(card.port().unwrap_err().kind, ErrorKind::PortDown);
    run("ip link set far up; ip link set near up");
    eventually("the port has no address", async || card.port().is_err_and(|error| error.kind == ErrorKind::Address))
        .await;
    run("ip address add 192.0.2.9/24 dev near");
    eventually("the port works again", async || card.port().is_ok()).await;
    let jumbo = open_with("spare", CardOptions { mtu: Some(4096), ..CardOptions::default() })?;
    assert_eq!(jumbo.port().unwrap_err().kind, ErrorKind::Mtu);
    run("ip link set far arp off");
    assert_eq!(connected(&card, &open("b4")?).unwrap_err().kind, ErrorKind::Unreachable);
    drop((card, jumbo));
    run("rdma link delete spare; ip link delete near");
    Ok(())
}

#[tokio::test]
async fn nothing_stays_open_after_the_last_read_of_a_dropped_card() -> Result<()> {
    let card = open("a4")?;
    let (pair, _) = connected(&card, &open("b4")?)?;
    let slot = Slot::new(&card, LEN)?;
    let read = pair.read(slot.lend(), &slot.registration, RemoteAddress { key: 0, address: 0 });
    drop((card, pair, slot));
    assert_eq!(read.await.1.unwrap_err().kind, ErrorKind::Flushed);
    let is_device =
        |file: fs::DirEntry| fs::read_link(file.path()).is_ok_and(|path| path.to_string_lossy().contains("infiniband"));
    eventually("the device is closed", async || !fs::read_dir("/proc/self/fd").unwrap().flatten().any(is_device)).await;
    Ok(())
}

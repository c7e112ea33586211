use std::time::Duration;

use kvkeep_rdma::port::{GidEntry, LinkLayer, RETRY_UNIT};
use kvkeep_rdma::{Card, CardOptions, ErrorKind, PairEndpoint, PortInfo};

const INFINIBAND: LinkLayer = LinkLayer::InfiniBand { lid: 7, is_global: false };
const VIRTUAL: LinkLayer = LinkLayer::InfiniBand { lid: 8, is_global: true };

fn options(name: &str) -> CardOptions {
    CardOptions { name: name.to_owned(), ..CardOptions::default() }
}

fn port(link: LinkLayer, gid: &str) -> PortInfo {
    PortInfo { link, gid_index: 0, gid: gid.parse().expect("an address"), mtu: 1024 }
}

/// Lists each address for both versions of RoCE, as real cards do.
fn table() -> Vec<GidEntry> {
    let gids = ["fe80::1", "::ffff:169.254.0.1", "2001:db8::1", "::ffff:192.0.2.1"];
    let entry = |index: u8| {
        let gid = gids[usize::from(index / 2)].parse().expect("an address");
        GidEntry { index, gid, is_roce_v1: index.is_multiple_of(2), is_local: true }
    };
    (0..8).map(entry).collect()
}

#[test]
fn the_default_address_is_routable_and_belongs_to_this_container() {
    let chosen = |link, table: &[GidEntry]| options("mlx5_0").resolve(link, 1024, table).map(|port| port.gid_index);
    let mut table = table();
    assert_eq!(chosen(LinkLayer::Roce, &table), Ok(7));
    assert_eq!(chosen(LinkLayer::Roce, &table[..6]), Ok(5));
    assert_eq!(chosen(LinkLayer::Roce, &table[..5]).unwrap_err().kind, ErrorKind::Address);
    assert_eq!(chosen(INFINIBAND, &table[1..2]), Ok(1));
    table[7].is_local = false;
    assert_eq!(chosen(LinkLayer::Roce, &table), Ok(5));
}

#[test]
fn a_wrong_index_or_mtu_is_answered_with_the_right_ones() {
    let resolve =
        |gid_index, mtu| CardOptions { gid_index, mtu, ..options("mlx5_0") }.resolve(LinkLayer::Roce, 1024, &table());
    for index in [6, 8] {
        assert!(resolve(Some(index), None).unwrap_err().remedy.ends_with("7 (192.0.2.1) or 5 (2001:db8::1)"));
    }
    assert!(resolve(None, Some(4096)).unwrap_err().cause.ends_with("allows only 1024"));
    assert_eq!(resolve(Some(1), Some(512)).unwrap().to_string(), "RoCE v2, address 1 (fe80::1), MTU 512");
}

#[test]
fn bad_settings_are_refused_even_without_a_driver() {
    for name in ["", ":1", "mlx5_0:0", "mlx5_0:", "mlx5_0:256", "a,b", "a\nb"] {
        assert_eq!(Card::open(&options(name)).unwrap_err().kind, ErrorKind::Invalid, "{name}");
    }
    assert!(CardOptions { mtu: Some(9000), ..options("mlx5_0") }.validate().is_err());
    assert_eq!(Card::open(&options("mlx5_0:2")).unwrap_err().kind, ErrorKind::NotBuilt);
}

#[test]
fn only_ports_of_the_same_kind_connect() {
    let ports =
        [port(LinkLayer::Roce, "::ffff:192.0.2.1"), port(LinkLayer::Roce, "2001:db8::1"), port(INFINIBAND, "fe80::1")];
    for one in &ports {
        for other in &ports {
            assert_eq!(one.check_peer(other).is_ok(), one == other);
        }
    }
}

#[test]
fn infiniband_needs_a_global_header_only_between_subnets_or_for_virtual_functions() {
    let own = port(INFINIBAND, "fe80::1");
    assert!(!own.needs_global_header(&port(INFINIBAND, "fe80::2")));
    assert!(own.needs_global_header(&port(INFINIBAND, "fec0::2")));
    assert!(own.needs_global_header(&port(VIRTUAL, "fe80::2")));
}

#[test]
fn an_endpoint_round_trips_and_may_grow_but_not_shrink() {
    for link in [LinkLayer::Roce, INFINIBAND, VIRTUAL] {
        let endpoint = PairEndpoint { port: port(link, "2001:db8::1"), number: 17, first_packet: 99, max_reads: 16 };
        let mut bytes = endpoint.to_bytes();
        assert!((0..bytes.len()).all(|len| PairEndpoint::from_bytes(&bytes[..len]).is_err()));
        bytes.push(1);
        assert_eq!(PairEndpoint::from_bytes(&bytes), Ok(endpoint));
        assert!(PairEndpoint::from_bytes(&PairEndpoint { number: 1 << 24, ..endpoint }.to_bytes()).is_err());
    }
}

#[test]
fn an_unknown_name_is_answered_with_the_cards_of_the_host() {
    use kvkeep_rdma::host::unknown_card;

    let folder = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("rdma-cards");
    std::fs::create_dir_all(folder.join("mlx5_0/device/net/eth2")).unwrap();
    std::fs::create_dir_all(folder.join("rxe0")).unwrap();
    assert_eq!(unknown_card(&folder, "rxe0"), None);
    let error = unknown_card(&folder, "eth2").unwrap();
    assert_eq!(error.cause, "there is no RDMA card called eth2: this host has mlx5_0 (interface eth2), rxe0");
    assert!(unknown_card(&folder.join("absent"), "rxe0").unwrap().remedy.contains("driver"));
}

#[test]
fn two_retries_fit_every_timeout_and_the_card_gives_up_no_sooner_than_the_reader() {
    for timeout in (100..=10_000).map(Duration::from_millis) {
        let exponent = CardOptions { read_timeout: Some(timeout), ..options("mlx5_0") }.retry_exponent();
        let interval = RETRY_UNIT * (1 << exponent);
        assert!(3 * interval <= timeout, "{timeout:?}");
        // A card makes seven attempts, which the longest interval stretches to about two seconds.
        assert!(7 * interval >= timeout.min(Duration::from_millis(1800)), "{timeout:?}");
    }
}

#[test]
fn an_index_without_a_partition_is_refused_with_the_valid_ones() {
    let check =
        |pkey_index| CardOptions { pkey_index, ..options("mlx5_0") }.check_partition(&[0xffff, 0, 0x8000, 0x12]);
    assert_eq!([check(0), check(3)], [Ok(()), Ok(())]);
    for index in [1, 2, 4, u16::MAX] {
        let error = check(index).unwrap_err();
        assert_eq!(error.cause, format!("mlx5_0 has no partition with index {index}"));
        assert!(error.remedy.ends_with("set `rdma.pkey_index` to 0 (key 0xffff) or 3 (key 0x0012)"), "{error}");
    }
}

//! The cases of each decision, for full files of 1 GiB and slots of 1 MiB.

use super::*;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

fn holding(held_mib: u64) -> FileDemand {
    FileDemand {
        full_bytes: GIB,
        file_unit_bytes: UNIT_BYTES as u64,
        is_pressed: false,
        held_bytes: held_mib * MIB,
        slot_units: (MIB / UNIT_BYTES as u64) as u32,
        has_such_slots: true,
    }
}

fn pressed(demand: FileDemand) -> FileDemand {
    FileDemand { is_pressed: true, ..demand }
}

fn for_new_size(demand: FileDemand) -> FileDemand {
    FileDemand { has_such_slots: false, ..demand }
}

#[test]
fn the_next_file_grows_with_the_memory_of_its_tenant() {
    // Wanted, reduced and needed, in whole MiB, which hides the header and the tables of a file.
    let cases = [
        (for_new_size(holding(0)), [2, 2, 2]),
        (holding(2), [2, 2, 2]),
        (holding(16), [16, 4, 6]),
        (pressed(holding(2)), [2, 2, 2]),
        (pressed(holding(16)), [4, 4, 4]),
        (for_new_size(holding(16)), [16, 2, 2]),
        (holding(512), [256, 128, 192]),
        (pressed(holding(512)), [128, 128, 128]),
        (holding(1000), [24, 24, 24]),
        (holding(1022), [2, 2, 2]),
        (holding(1023), [1024, 255, 382]),
        (pressed(holding(4096)), [1024, 256, 384]),
        (for_new_size(holding(4096)), [1024, 2, 2]),
    ];
    for (demand, expected) in cases {
        let next = NextFile::for_demand(demand);
        assert_eq!([next.wanted, next.reduced, next.needed].map(|bytes| bytes / MIB), expected, "{demand:?}");
    }
}

#[test]
fn every_file_holds_a_slot_and_consists_of_whole_pages() {
    for file_unit_bytes in [UNIT_BYTES as u64, 2 * MIB] {
        for slot_units in [1, 3, 256, 100_000] {
            for held_mib in [0, 1, 7, 300, 1000, 1024, 5000] {
                let plain = FileDemand { file_unit_bytes, slot_units, ..holding(held_mib) };
                for demand in [plain, pressed(plain), for_new_size(plain)] {
                    let next = NextFile::for_demand(demand);
                    assert!(next.reduced >= file_bytes_for(0, slot_units), "{demand:?}");
                    assert_eq!(next.reduced % file_unit_bytes, 0, "{demand:?}");
                    assert_eq!(next.wanted % file_unit_bytes, 0, "{demand:?}");
                }
            }
        }
    }
}

#[test]
fn the_available_memory_selects_the_wanted_size_the_reduced_one_or_none() {
    let next = NextFile { wanted: 16, reduced: 4, needed: 6 };
    let cases = [(0, None), (5, None), (6, Some(4)), (15, Some(4)), (16, Some(16)), (100, Some(16))];
    for (available, expected) in cases {
        assert_eq!(next.bytes_within(available), expected, "{available} available");
    }
}

#[test]
fn a_small_tenant_takes_a_spare_file_only_if_others_can_afford_it_or_no_file_can_be_made() {
    let crowded = SpareFacts {
        capacity_bytes: 64 * GIB,
        full_bytes: GIB,
        unused_bytes: 7 * GIB + 1,
        wanted_bytes: 2 * MIB,
        is_only_tenant: false,
        are_files_refused: false,
    };
    let cases = [
        (crowded, false),
        (SpareFacts { unused_bytes: 7 * GIB, ..crowded }, true),
        (SpareFacts { wanted_bytes: GIB, ..crowded }, true),
        (SpareFacts { is_only_tenant: true, ..crowded }, true),
        (SpareFacts { are_files_refused: true, ..crowded }, true),
    ];
    for (facts, expected) in cases {
        assert_eq!(may_take_spare(facts), expected, "{facts:?}");
    }
}

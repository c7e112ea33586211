use proptest::prelude::*;

use super::*;

const MINUTE: u64 = 60_000;
const DAY: u64 = DAY_MS;
/// The right time when the monotonic clock is 0.
const NOON: u64 = 20_000 * DAY;

fn voter_of(voters: u64, wall_ms: u64, recorded: Option<&RecordedClock>) -> NodeClock {
    let mut clock = NodeClock::start(wall_ms, recorded);
    clock.set_voters(MemberId(1), (1..=voters).map(MemberId).collect(), 0);
    clock
}

fn stopped_at(passed_ms: u64) -> RecordedClock {
    RecordedClock { passed_ms, jumps: Vec::new() }
}

fn hear(clock: &mut NodeClock, node: u64, wall_ms: u64, now: u64) {
    clock.hear(MemberId(node), ClockReport { wall_ms, stamp_ms: wall_ms, passed_ms: wall_ms }, now);
}

/// Returns what the stamps and the expiry would have shown when the monotonic clock was 0.
fn zeros(clock: &mut NodeClock, now: u64, wall_zero_ms: u64) -> [u64; 2] {
    let times = clock.read(now, wall_zero_ms + now);
    [times.stamp_ms - now, times.passed_ms - now]
}

proptest! {
    #[test]
    fn a_minority_never_brings_the_time_forward(
        voters in 2u64..=5,
        errors in prop::collection::vec(-900 * DAY as i64..900 * DAY as i64, 2),
        first_wrong in 0u64..5,
        away in 0u64..3,
    ) {
        let wrong = ((voters - 1) / 2).max(1);
        let wall = |node: u64| {
            let error = errors.get(((node + first_wrong) % voters) as usize..wrong as usize).and_then(<[_]>::first);
            NOON.saturating_add_signed(error.copied().unwrap_or(0))
        };
        let mut clock = voter_of(voters, wall(1), None);
        let heard = (voters - away.min(voters)).max(voters / 2 + 1);
        (2..=heard).for_each(|node| hear(&mut clock, node, wall(node), 0));
        let times = clock.read(0, wall(1));
        prop_assert!(times.stamp_ms.max(times.passed_ms).max(times.block_passed_ms) <= NOON + 5000);
        prop_assert!(heard < voters || voters == 2 || times.stamp_ms.abs_diff(NOON) <= 5000);
    }
}

#[test]
fn two_nodes_that_have_joined_outvote_the_first_one_before_they_vote() {
    for voters in [1, 2] {
        let mut clock = voter_of(voters, NOON - 30 * DAY, None);
        hear(&mut clock, 2, NOON, 0);
        assert_eq!(zeros(&mut clock, 0, NOON - 30 * DAY), [NOON - 30 * DAY; 2]);
        hear(&mut clock, 3, NOON, 0);
        assert_eq!(zeros(&mut clock, 0, NOON - 30 * DAY), [NOON; 2]);
    }
}

#[test]
fn the_wrong_one_of_three_clocks_is_named_and_both_of_two() {
    let mut clock = voter_of(3, NOON, None);
    hear(&mut clock, 2, NOON - DAY, 0);
    assert_eq!(clock.wrong_clocks(0, NOON), [(MemberId(1), DAY as i64), (MemberId(2), -(DAY as i64))]);
    hear(&mut clock, 3, NOON + 30_000, 0);
    hear(&mut clock, 4, NOON + DAY, 0);
    assert_eq!(clock.wrong_clocks(0, NOON), [(MemberId(2), -(DAY as i64)), (MemberId(4), DAY as i64)]);
    assert_eq!(zeros(&mut clock, 0, NOON), [NOON; 2], "a learner has no vote");
}

#[test]
fn a_node_that_loses_the_majority_continues_from_its_time() {
    for wall in [NOON + 30 * DAY, NOON - 30 * DAY] {
        let mut clock = voter_of(3, wall, None);
        (2..=3).for_each(|node| hear(&mut clock, node, NOON, 0));
        assert_eq!(zeros(&mut clock, 0, wall), [NOON; 2]);
        assert_eq!(zeros(&mut clock, 9 * DAY, wall), [NOON, NOON.min(wall)]);
    }
}

#[test]
fn among_voters_that_report_no_clock_a_leader_keeps_to_the_stamps_that_it_has_seen() {
    let ahead = NOON + 30 * DAY;
    let mut clock = voter_of(3, ahead, None);
    clock.see_stamp(NOON - DAY, false, 0);
    assert_eq!(zeros(&mut clock, 0, ahead), [ahead, NOON - DAY], "the cluster may have been off");
    clock.see_stamp(NOON + 5, true, 5);
    assert_eq!(zeros(&mut clock, 9 * DAY, ahead), [NOON; 2]);

    let mut clock = voter_of(3, NOON, None);
    clock.see_stamp(NOON - DAY, false, 0);
    assert_eq!(zeros(&mut clock, DAY, NOON), [NOON; 2], "expiry waits for a day at most");
    clock.see_stamp(ahead, true, DAY);
    assert_eq!(zeros(&mut clock, DAY, NOON), [NOON; 2], "a log that is ahead does not bring the time forward");
}

#[test]
fn a_long_stop_postpones_expiry_for_one_day_of_running_time_over_all_starts() {
    let mut recorded = stopped_at(NOON);
    let mut wall = NOON + 7 * DAY;
    for start in 0..4 {
        let mut clock = voter_of(1, wall, Some(&recorded));
        assert_eq!(clock.postponement(0, wall), Some((7 * DAY, DAY - start * DAY / 4)));
        assert_eq!(zeros(&mut clock, DAY / 4 - 1, wall), [wall, wall - 7 * DAY]);
        recorded = clock.record(DAY / 4, wall + DAY / 4);
        wall += DAY / 4 + MINUTE;
    }
    assert_eq!(zeros(&mut voter_of(1, wall, Some(&recorded)), 0, wall), [wall; 2]);
}

#[test]
fn each_jump_waits_for_its_own_day() {
    let wall = NOON + 7 * DAY;
    let mut clock = voter_of(1, wall, Some(&stopped_at(NOON)));
    assert_eq!(zeros(&mut clock, DAY - MINUTE, wall + 365 * DAY), [wall, NOON]);
    assert_eq!(zeros(&mut clock, DAY, wall + 365 * DAY), [wall, wall]);
    assert_eq!(zeros(&mut clock, 2 * DAY - MINUTE, wall + 365 * DAY), [wall + 365 * DAY; 2]);
}

#[test]
fn a_correction_or_a_confirmation_ends_the_doubt() {
    for wrong in [NOON + 30 * DAY, NOON - 30 * DAY] {
        let mut clock = voter_of(1, wrong, Some(&stopped_at(NOON - 5 * MINUTE)));
        assert_eq!(zeros(&mut clock, 0, wrong), [wrong, wrong.min(NOON - 5 * MINUTE)]);
        assert_eq!(clock.read(0, wrong).block_passed_ms, NOON - 5 * MINUTE);
        let mut restarted = voter_of(1, NOON, Some(&clock.record(0, wrong)));
        for clock in [&mut clock, &mut restarted] {
            assert_eq!(zeros(clock, MINUTE, NOON), [NOON; 2]);
            assert_eq!(clock.record(MINUTE, NOON + MINUTE).jumps, []);
        }
    }
    let mut clock = voter_of(1, NOON, Some(&stopped_at(NOON - 7 * DAY)));
    clock.confirm(0, NOON);
    assert_eq!(zeros(&mut clock, 0, NOON), [NOON; 2]);
    assert_eq!(clock.postponement(0, NOON), None);
}

#[test]
fn a_small_jump_and_one_that_the_other_voters_share_count_after_ten_minutes() {
    let mut clock = voter_of(1, NOON, None);
    assert_eq!(zeros(&mut clock, 1000, NOON + 1), [NOON + 1; 2], "it drifts");
    assert_eq!(zeros(&mut clock, MINUTE, NOON + 30 * MINUTE), [NOON + 1; 2]);
    assert_eq!(clock.postponement(MINUTE, NOON + 31 * MINUTE), None);
    assert_eq!(zeros(&mut clock, 11 * MINUTE, NOON + 30 * MINUTE), [NOON + 30 * MINUTE; 2]);

    let recorded = stopped_at(NOON - 7 * DAY);
    let mut clocks = [(); 2].map(|()| voter_of(2, NOON, Some(&recorded)));
    for (now, passed) in [(0, recorded.passed_ms), (9 * MINUTE, recorded.passed_ms), (10 * MINUTE, NOON)] {
        for at in [0, 1] {
            let report = clocks[1 - at].report(now, NOON + now);
            clocks[at].hear(MemberId(2), report, now);
            assert_eq!(zeros(&mut clocks[at], now, NOON), [NOON, passed]);
        }
    }
}

#[test]
fn stamps_that_the_present_leaves_behind_are_outdated() {
    let mut resumed = voter_of(1, NOON, None);
    assert!(resumed.read(MINUTE, NOON + 7 * DAY + MINUTE).outdated.is_empty());
    let present = NOON + 7 * DAY + 11 * MINUTE;
    assert_eq!(resumed.read(11 * MINUTE, present).outdated, NOON + MINUTE..present);

    let behind = NOON - 30 * DAY;
    let mut outvoted = voter_of(3, behind, None);
    hear(&mut outvoted, 2, NOON, 0);
    assert_eq!(zeros(&mut outvoted, 0, behind), [behind; 2]);
    hear(&mut outvoted, 3, NOON + 5, 5);
    assert_eq!(outvoted.read(5, behind + 5).outdated, 0..NOON + 5, "the log's clock may have stood still at noon");
}

/// A session that is dated anew with such a stamp would be dated anew for ever.
#[test]
fn the_present_is_never_outdated() {
    let mut clock = voter_of(1, NOON, None);
    clock.read(MINUTE, NOON + 7 * DAY + MINUTE);
    assert!(clock.read(11 * MINUTE, NOON + 7 * DAY + 11 * MINUTE).outdated.contains(&(NOON + 12 * MINUTE)));
    let corrected = clock.read(12 * MINUTE, NOON + 12 * MINUTE);
    assert_eq!(corrected.stamp_ms, NOON + 12 * MINUTE);
    assert_eq!(corrected.outdated.end, corrected.stamp_ms);
}

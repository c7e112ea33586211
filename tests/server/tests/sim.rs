//! Simulates clusters with failures of nodes, links and disks. `kvkeep-sim` runs more seeds: see `CONTRIBUTING.md`.
//! `KVKEEP_ROUNDS` sets the number of seeds.

use std::sync::atomic::{AtomicU64, Ordering};

use kvkeep_sim::history::{Answer, Call, History};
use kvkeep_sim::{Bug, Scenario, SeedReport, run};

/// Runs seeds on two threads until one breaks a promise.
fn first_broken(seeds: u64, scenario: Scenario, bug: Option<Bug>) -> Option<SeedReport> {
    let next = AtomicU64::new(1);
    let search = || {
        while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed <= seeds) {
            let report = run(seed, scenario, bug, false);
            if report.broken.is_some() {
                next.store(seeds + 1, Ordering::Relaxed);
                return Some(report);
            }
        }
        None
    };
    std::thread::scope(|scope| {
        let threads = [scope.spawn(search), scope.spawn(search)];
        threads.into_iter().find_map(|thread| thread.join().expect("a simulation does not panic"))
    })
}

#[test]
fn no_acknowledged_session_is_lost_in_a_simulated_cluster() {
    let seeds = std::env::var("KVKEEP_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(200);
    if let Some(SeedReport { seed, broken, .. }) = first_broken(seeds, Scenario::Replicas, None) {
        panic!("{broken:?}; repeat it with: kvkeep-sim --first-seed {seed} --seeds 1 --verbose");
    }
}

#[test]
fn the_first_seeds_of_each_scenario_keep_all_promises() {
    for (scenario, seeds) in [
        (Scenario::Replicas, 20),
        (Scenario::Archive, 4),
        (Scenario::Disasters, 10),
        (Scenario::Admin, 20),
        (Scenario::Kubernetes, 15),
    ] {
        assert_eq!(first_broken(seeds, scenario, None), None, "{scenario:?}");
    }
}

/// Two rounds check the same session, which returns between their departures.
#[test]
fn a_session_that_two_rounds_choose_is_not_reported_as_lost() {
    assert_eq!(run(985_041_868, Scenario::Archive, None, false).broken, None);
}

#[test]
fn a_seed_always_gives_the_same_simulation() {
    let first = run(7, Scenario::Replicas, None, false);
    assert_eq!(run(7, Scenario::Replicas, None, false), first);
    assert_ne!(run(8, Scenario::Replicas, None, false).trace_hash, first.trace_hash);
}

#[test]
fn the_simulation_notices_that_late_lookups_cost_copies() {
    let found = first_broken(100, Scenario::Replicas, Some(Bug::LateLookups)).expect("it is noticed within 100 seeds");
    assert!(found.broken.as_ref().is_some_and(|broken| broken.contains("1 of 2 copies")), "{found:?}");
    assert_eq!(run(found.seed, Scenario::Replicas, None, false).broken, None);
}

#[test]
fn the_simulation_notices_each_broken_rule() {
    for bug in [
        Bug::StaleAcks,
        Bug::UnprotectedAcks,
        Bug::PagedList,
        Bug::OldList,
        Bug::UnprotectedChecks,
        Bug::LateReport,
        Bug::EarlyRemoval,
        Bug::CountSilent,
    ] {
        let found =
            first_broken(1000, Scenario::Replicas, Some(bug)).unwrap_or_else(|| panic!("{bug:?} is not noticed"));
        assert_eq!(
            run(found.seed, Scenario::Replicas, None, false).broken,
            None,
            "seed {} fails without {bug:?}, too",
            found.seed
        );
    }
}

fn assert_unbroken(scenario: Scenario, flag: &str, seeds: u64) {
    if let Some(SeedReport { seed, broken, .. }) = first_broken(kvkeep_tests::rounds(seeds), scenario, None) {
        panic!("{broken:?}; repeat it with: kvkeep-sim {flag} --first-seed {seed} --seeds 1 --verbose");
    }
    let busy = (1..=5)
        .map(|seed| run(seed, scenario, None, false))
        .find(|report| report.returns > 10)
        .expect("sessions return");
    assert_eq!(run(busy.seed, scenario, None, false), busy, "a seed always gives the same simulation");
}

fn assert_noticed(scenario: Scenario, bugs: &[Bug], seeds: u64) {
    for &bug in bugs {
        let found = first_broken(seeds, scenario, Some(bug)).unwrap_or_else(|| panic!("{bug:?} is not noticed"));
        assert_eq!(
            run(found.seed, scenario, None, false).broken,
            None,
            "seed {} fails without {bug:?}, too",
            found.seed
        );
    }
}

#[test]
fn no_session_is_lost_or_resurrected_while_sessions_leave_and_return() {
    assert_unbroken(Scenario::Archive, "--archive", 30);
}

#[test]
fn the_simulation_notices_each_broken_rule_for_idle_sessions() {
    assert_noticed(
        Scenario::Archive,
        &[Bug::OldLookup, Bug::UnreadIsMissing, Bug::LastUploadWins, Bug::LeaveChanged],
        500,
    );
}

#[test]
fn no_disaster_loses_a_turn_silently_or_resurrects_a_conversation() {
    assert_unbroken(Scenario::Disasters, "--disasters", 100);
}

#[test]
fn a_backup_with_a_wrong_clock_brings_back_no_namespace_that_another_cluster_has_removed() {
    assert_eq!(run(5465, Scenario::Disasters, None, false).broken, None);
}

#[test]
fn a_young_backup_serves_no_old_state_while_the_first_upload_of_its_session_is_refused() {
    assert_eq!(run(342_928_000, Scenario::Disasters, None, false).broken, None);
}

#[test]
fn the_simulation_notices_each_missing_precaution() {
    use Bug::*;
    let bugs = [OneObservation, OneClock, SharedArchive, ImpatientCalls, ShorteningReads, ForgetfulPrune, BlindFsck];
    assert_noticed(Scenario::Disasters, &bugs, 200);
}

#[test]
fn no_mistake_of_an_admin_costs_a_session_or_the_majority() {
    if let Some(SeedReport { seed, broken, .. }) = first_broken(kvkeep_tests::rounds(200), Scenario::Admin, None) {
        panic!("{broken:?}; repeat it with: kvkeep-sim --admin --first-seed {seed} --seeds 1 --verbose");
    }
    assert_eq!(run(7, Scenario::Admin, None, false), run(7, Scenario::Admin, None, false));
}

#[test]
fn the_simulation_notices_each_broken_rule_for_members() {
    assert_noticed(Scenario::Admin, &[Bug::CountDead, Bug::HastyVotes], 200);
    assert_noticed(Scenario::Admin, &[Bug::RacingRemovals], 1000);
}

#[test]
fn no_orchestrator_that_respects_the_probes_costs_a_session_or_needs_an_admin() {
    if let Some(SeedReport { seed, broken, .. }) = first_broken(kvkeep_tests::rounds(200), Scenario::Kubernetes, None) {
        panic!("{broken:?}; repeat it with: kvkeep-sim --kubernetes --first-seed {seed} --seeds 1 --verbose");
    }
    assert_eq!(run(7, Scenario::Kubernetes, None, false), run(7, Scenario::Kubernetes, None, false));
}

/// The pod loses its volume again while it joins, and both of its joins are admitted at the same time.
#[test]
fn the_admission_of_a_node_that_has_died_does_not_drain_its_successor() {
    assert_eq!(run(90_700_526, Scenario::Kubernetes, None, false).broken, None);
}

#[test]
fn the_simulation_notices_each_broken_rule_for_pods() {
    for (bug, damage) in [
        (Bug::ReadyAtOnce, "with the last copy of"),
        (Bug::LeadersClock, "has expired a week early"),
        (Bug::LoneFounder, "has begun a second cluster"),
        (Bug::CatalogueAddress, "does not become ready"),
        (Bug::UnmarkedFolders, "raft has failed"),
    ] {
        let shows_damage = |seed: &u64| {
            run(*seed, Scenario::Kubernetes, Some(bug), false).broken.is_some_and(|broken| broken.contains(damage))
        };
        let seed = (1..=200).find(shows_damage).unwrap_or_else(|| panic!("no seed with {bug:?} ends in `{damage}`"));
        assert_eq!(run(seed, Scenario::Kubernetes, None, false).broken, None, "seed {seed} fails without {bug:?}, too");
    }
}

#[test]
fn an_old_state_is_noticed_and_a_lost_answer_is_not() {
    let mut history = History::default();
    let run = |history: &mut History, call, answer| {
        let number = history.start("s", call);
        history.end("s", number, answer);
    };
    run(&mut history, Call::Open, Answer::Was(true));
    history.start("s", Call::Append(0, vec![7]));
    run(&mut history, Call::Read, Answer::Blocks(Some(vec![])));
    run(&mut history, Call::Read, Answer::Blocks(Some(vec![7])));
    run(&mut history, Call::Append(0, vec![7]), Answer::Appended(1, true));
    assert_eq!(history.broken(), None);
    run(&mut history, Call::Read, Answer::Blocks(Some(vec![])));
    assert!(history.broken().is_some());
}

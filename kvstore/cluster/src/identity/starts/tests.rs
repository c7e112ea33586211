use super::*;

const STEP: Duration = Duration::from_millis(100);
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// Processes that exchange heartbeats, each with a data folder of its own. The first three are the nodes of a cluster.
#[derive(Default)]
struct Processes {
    all: Vec<Starts>,
    applied: Vec<u64>,
    links: Vec<(usize, usize)>,
    now: Duration,
}

impl Processes {
    fn cluster() -> Self {
        let mut cluster = Self::default();
        for node in 1..=3 {
            cluster.start(node, node as u32, StoredMarks::default(), &Vec::from_iter(0..node as usize - 1));
        }
        cluster.run(10);
        assert!(cluster.all.iter().all(Starts::is_member));
        cluster
    }

    fn folder(&self, process: usize) -> StoredMarks {
        self.all[process].stored.clone()
    }

    fn start(&mut self, node: u64, start: u32, folder: StoredMarks, reaches: &[usize]) -> usize {
        let new = self.all.len();
        self.applied.push(folder.own.applied);
        self.all.push(Starts::new(MemberId(node), start, folder));
        self.links.extend(reaches.iter().map(|other| (new, *other)));
        new
    }

    fn kill(&mut self, process: usize) -> StoredMarks {
        self.links.retain(|(one, other)| *one != process && *other != process);
        let Starts { own, start, .. } = self.all[process];
        self.all.iter_mut().for_each(|other| other.disconnected(own, start));
        self.folder(process)
    }

    fn send(&mut self, from: usize, to: usize) {
        let sender = self.all[from].clone();
        let receiver = &mut self.all[to];
        let process = Process { start: sender.start, mark: Some(sender.mark()) };
        match receiver.heard(sender.own, process, sender.reports().1, self.now) {
            Ok(()) => {}
            Err(StartRefusal::Rival) => receiver.disconnected(sender.own, sender.start),
            Err(StartRefusal::Outdated(newest)) => {
                receiver.disconnected(sender.own, sender.start);
                self.all[from].told(newest);
            }
        }
    }

    fn run(&mut self, steps: u32) {
        for _ in 0..steps {
            self.now += STEP;
            for (one, other) in self.links.clone() {
                self.send(one, other);
                self.send(other, one);
            }
            for (process, applied) in self.all.iter_mut().zip(&self.applied) {
                process.review(self.now);
                if let Some(marks) = process.next_write(Some(*applied), false, self.now) {
                    process.written(marks, true, self.now);
                }
            }
        }
    }

    fn commit(&mut self) {
        self.applied.iter_mut().take(3).for_each(|applied| *applied += 10);
        self.run(20);
    }

    fn never_admits(&mut self, process: usize) {
        self.run(100);
        assert!(!self.all[process].is_admitted && self.all[process].is_outdated());
    }
}

#[test]
fn a_restart_is_admitted_without_a_wait_even_if_another_node_is_down() {
    let mut cluster = Processes::cluster();
    cluster.commit();
    cluster.kill(B);
    let folder = cluster.kill(C);
    let again = cluster.start(3, 30, folder, &[A]);
    cluster.run(2);
    assert!(cluster.all[again].is_member());
}

#[test]
fn a_snapshot_stays_outdated_however_often_it_starts_and_the_original_returns_beside_it() {
    let mut cluster = Processes::cluster();
    let mut snapshot = cluster.folder(C);
    cluster.commit();
    let original = cluster.kill(C);
    for start in 30..35 {
        let copy = cluster.start(3, start, snapshot, &[A, B]);
        cluster.never_admits(copy);
        snapshot = cluster.kill(copy);
    }
    let copy = cluster.start(3, 40, snapshot, &[A, B]);
    assert!(cluster.all[copy].is_outdated(), "it remembers the verdict");
    let original = cluster.start(3, 4, original, &[A, B]);
    cluster.never_admits(copy);
    assert!(cluster.all[original].is_member());
}

#[test]
fn a_witness_that_was_away_learns_of_the_original_from_another() {
    let mut cluster = Processes::cluster();
    let snapshot = cluster.folder(C);
    let second = cluster.kill(B);
    cluster.commit();
    cluster.kill(C);
    let second = cluster.start(2, 20, second, &[]);
    let copy = cluster.start(3, 30, snapshot, &[second]);
    cluster.run(10);
    cluster.links.push((second, A));
    cluster.never_admits(copy);
}

#[test]
fn of_two_copies_that_reach_different_nodes_only_one_is_ever_admitted() {
    for (start, delay) in [29, 31].into_iter().flat_map(|start| (0..30).map(move |delay| (start, delay))) {
        let mut cluster = Processes::cluster();
        let folder = cluster.kill(C);
        let first = cluster.start(3, 30, folder.clone(), &[A]);
        cluster.run(delay);
        let second = cluster.start(3, start, folder, &[B]);
        cluster.run(100);
        let states = [first, second].map(|copy| (cluster.all[copy].is_admitted, cluster.all[copy].is_outdated()));
        assert!(states.contains(&(true, false)) && states.contains(&(false, true)), "{start}, {delay}: {states:?}");
    }
}

#[test]
fn a_copy_of_a_running_node_does_not_displace_it() {
    let mut cluster = Processes::cluster();
    let copy = cluster.start(3, 30, cluster.folder(C), &[A, B]);
    cluster.applied[copy] += 1;
    cluster.run(100);
    assert!(cluster.all[C].is_member() && !cluster.all[copy].is_admitted);
}

#[test]
fn a_process_that_was_cut_off_and_replaced_does_not_displace_its_successor() {
    let mut cluster = Processes::cluster();
    let folder = cluster.kill(C);
    let successor = cluster.start(3, 30, folder, &[A, B]);
    cluster.applied[C] += 1;
    cluster.run(20);
    cluster.links.extend([(C, A), (C, B)]);
    cluster.run(5);
    assert!(cluster.all[successor].is_member() && !cluster.all[A].lets_through(MemberId(3), 3));
    cluster.applied[successor] += 1;
    cluster.run(20);
    assert!(cluster.all[successor].is_member() && cluster.all[C].is_outdated());
}

#[test]
fn a_copy_that_an_ignorant_witness_has_admitted_gives_way_to_the_original() {
    let mut cluster = Processes::cluster();
    let snapshot = cluster.folder(C);
    let second = cluster.kill(B);
    cluster.commit();
    let original = cluster.kill(C);
    cluster.kill(A);
    let second = cluster.start(2, 20, second, &[]);
    let copy = cluster.start(3, 30, snapshot, &[second]);
    cluster.run(50);
    assert!(cluster.all[copy].is_member());
    let original = cluster.start(3, 4, original, &[second]);
    cluster.run(50);
    assert!(cluster.all[original].is_member() && !cluster.all[copy].is_member());
}

#[test]
fn all_nodes_return_from_snapshots_unless_these_are_far_apart() {
    for (steps, is_accepted) in [(0, true), (2 * SNAPSHOT_SKEW.as_millis() / STEP.as_millis(), false)] {
        let mut cluster = Processes::cluster();
        let early = cluster.folder(C);
        cluster.commit();
        cluster.run(steps as u32);
        let [first, second, _] = [A, B, C].map(|process| cluster.kill(process));
        let first = cluster.start(1, 10, first, &[]);
        let second = cluster.start(2, 20, second, &[first]);
        let third = cluster.start(3, 30, early, &[first, second]);
        cluster.run(50);
        assert_eq!([first, second, third].map(|process| cluster.all[process].is_member()), [true, true, is_accepted]);
    }
}

#[test]
fn an_older_release_approves_and_a_failed_write_neither_delays_the_admission_nor_is_announced() {
    let mut starts = Starts::new(MemberId(1), 10, StoredMarks::default());
    starts.heard(MemberId(2), Process { start: 20, mark: None }, &[], STEP).unwrap();
    let marks = starts.next_write(Some(5), false, STEP).unwrap();
    starts.written(marks, false, STEP);
    assert!(starts.is_member());
    assert_eq!(starts.mark(), FolderMark::default());
}

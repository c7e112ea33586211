//! The scheduler on a simulated clock, with a link that moves one piece of each direction at a time.

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout_at};

use super::*;
use crate::fake_server::simulation::Simulation;
use crate::seeds::seeds;
use Direction::{Load, Save};

const PIECE: Duration = Duration::from_millis(10);
const STALL: Duration = Duration::from_millis(300);
const WIDTH: usize = 4;

struct TimedLink {
    scheduler: PieceScheduler,
    wires: [tokio::sync::Mutex<()>; 2],
    /// The transfer and the item of each piece that has arrived.
    arrived: Mutex<Vec<(usize, usize)>>,
    /// Nothing moves after this many pieces.
    stalls_after: usize,
    limit: TimeLimit,
    simulation: Simulation,
}

/// Direction, pieces, and the millisecond of its arrival.
type PlannedTransfer = (Direction, usize, u64);

impl TimedLink {
    fn new(connections: usize) -> Self {
        let simulation = Simulation::without_server();
        Self {
            scheduler: PieceScheduler::new(PieceSchedule::new(connections, WIDTH)),
            wires: Default::default(),
            arrived: Mutex::default(),
            stalls_after: usize::MAX,
            limit: TimeLimit { until: Instant::now() + Duration::from_secs(3600), stall: Some(STALL) },
            simulation,
        }
    }

    /// Returns whether each transfer has succeeded, and the time of all.
    fn run(&self, transfers: &[PlannedTransfer]) -> (Vec<bool>, Duration) {
        let Self { wires, arrived, stalls_after, .. } = self;
        let run = async |(n, &(direction, pieces, at)): (usize, &PlannedTransfer)| {
            sleep(Duration::from_millis(at)).await;
            let move_piece = move |range: Range<usize>, until: Instant| {
                let moving = async move {
                    let _wire = wires[direction as usize].lock().await;
                    let has_stalled = lock(arrived).len() >= *stalls_after;
                    sleep(if has_stalled { STALL * 1000 } else { PIECE }).await;
                    lock(arrived).push((n, range.start));
                    Ok(())
                };
                timeout_at(until.into(), moving).map(|end| end.unwrap_or(Err(Miss::of(MissReason::Late)))).boxed()
            };
            self.scheduler.run(direction, of_one_byte(pieces), self.limit, &move_piece).await.is_ok()
        };
        let ended = self.simulation.run(join_all(transfers.iter().enumerate().map(run)));
        assert!(lock(&self.scheduler.state).turns.is_empty());
        ended
    }

    /// Returns the transfers of the pieces that had arrived when this transfer ended.
    fn until_end_of(&self, transfer: usize) -> Vec<usize> {
        let all = Vec::from_iter(lock(&self.arrived).iter().map(|(n, _)| *n));
        all[..=all.iter().rposition(|n| *n == transfer).unwrap()].to_vec()
    }
}

fn of_one_byte(pieces: usize) -> Pieces {
    Pieces::cut(std::iter::repeat_n(1, pieces), 1, WIDTH)
}

#[test]
fn long_loads_end_one_after_the_other_and_outlast_their_limit() {
    let link = TimedLink::new(12);
    let (succeeded, took) = link.run(&[(Load, 50, 0), (Load, 50, 2), (Load, 50, 4), (Load, 50, 6)]);
    assert!(succeeded == [true; 4] && took > STALL * 6);
    assert_eq!([0, 1, 2, 3].map(|n| link.until_end_of(n).len()), [50, 100, 150, 200]);
}

#[test]
fn a_short_load_overtakes_a_long_one_and_a_short_save_does_not() {
    for (direction, pieces_until_its_end) in [(Load, WIDTH + 2), (Save, 52)] {
        let link = TimedLink::new(12);
        link.run(&[(direction, 50, 0), (direction, 2, 3)]);
        assert_eq!(link.until_end_of(1).len(), pieces_until_its_end);
    }
}

#[test]
fn loads_and_saves_take_turns_on_a_single_connection() {
    let link = TimedLink::new(1);
    assert_eq!(link.run(&[(Load, 50, 0), (Save, 3, 3)]).0, [true; 2]);
    assert_eq!(link.until_end_of(1), [0, 1, 0, 1, 0, 1]);
}

#[test]
fn a_stall_ends_a_whole_queue_within_twice_the_limit() {
    let link = TimedLink { stalls_after: 20, ..TimedLink::new(12) };
    let (succeeded, took) = link.run(&[(Load, 50, 0); 20]);
    assert_eq!((succeeded, lock(&link.arrived).len()), (vec![false; 20], 20));
    assert!(took < PIECE * 30 + STALL * 2, "{took:?}");
}

#[test]
fn a_fixed_deadline_ends_transfers_that_make_progress() {
    let mut link = TimedLink::new(12);
    link.limit = TimeLimit { until: Instant::now() + STALL, stall: None };
    let (succeeded, took) = link.run(&[(Load, 10, 0), (Load, 50, 2), (Load, 50, 4)]);
    assert!(succeeded == [true, false, false] && took < STALL + PIECE, "{succeeded:?} after {took:?}");
}

#[test]
fn a_serial_transfer_moves_one_piece_at_a_time() {
    let link = TimedLink::new(12);
    let mut pieces = of_one_byte(6);
    pieces.is_serial = true;
    let move_piece = |_, _| sleep(PIECE).map(Ok).boxed();
    let (result, took) = link.simulation.run(link.scheduler.run(Save, pieces, link.limit, &move_piece));
    assert!(result.is_ok() && took >= PIECE * 6);
}

#[test]
fn random_transfers_move_each_piece_once_and_are_overtaken_by_at_most_a_quarter() {
    for seed in seeds(0..12) {
        let mut random = StdRng::seed_from_u64(seed);
        let link = TimedLink::new(random.random_range(1..=12));
        let mut draw = |n: u64| ([Load, Load, Save][random.random_range(0..3)], 1 << random.random_range(0..7), n * 7);
        let transfers: Vec<PlannedTransfer> = (0..25).map(&mut draw).collect();
        assert_eq!(link.run(&transfers).0, [true; 25], "seed {seed}");
        for (n, &(direction, pieces, _)) in transfers.iter().enumerate() {
            let items = Vec::from_iter(lock(&link.arrived).iter().filter(|(of, _)| *of == n).map(|(_, item)| *item));
            assert_eq!(items, Vec::from_iter(0..pieces), "seed {seed}");
            let younger = link.until_end_of(n).into_iter().filter(|of| *of > n && transfers[*of].0 == direction);
            assert!(younger.count() <= pieces / 4, "seed {seed}, transfer {n}");
        }
    }
}

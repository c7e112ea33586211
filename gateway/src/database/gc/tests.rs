//! The cases of each decision. Those that are statements run on the real schema, in a SQLite database in memory.

use rusqlite::{Connection, params};

use super::*;

const THREAD: i64 = 1;
/// The thread has the items 0 to 5, of which these are reasoning.
const REASONING: [i64; 2] = [1, 3];
const NO_LIMIT: i64 = 100;

/// The `start`, `edits` and `reasoning_from` of a branch.
type Branch = (i64, i64, i64);

/// The branches get the ids after that of their parent, and each item's `body` is its ordinal.
fn thread_with(branches: &[Branch]) -> Connection {
    let database = Connection::open_in_memory().unwrap();
    database.execute_batch(include_str!("../../../schema/1.sql")).unwrap();
    database.execute_batch(include_str!("../../../schema/2.sql")).unwrap();
    for ordinal in 0..6 {
        let insert = "INSERT INTO items VALUES (?1, ?2, '', ?2, TRUE, ?3)";
        database.execute(insert, params![THREAD, ordinal, REASONING.contains(&ordinal)]).unwrap();
    }
    for (id, (start, edits, reasoning_from)) in (THREAD + 1..).zip(branches) {
        let insert = "INSERT INTO thread_branches VALUES (?1, ?2, ?3, ?4, ?5)";
        database.execute(insert, params![id, THREAD, start, edits, reasoning_from]).unwrap();
    }
    database
}

/// Returns the column of the statement's result, in ascending order.
fn run(database: &Connection, statement: &str, parameters: &[i64]) -> Vec<i64> {
    let mut prepared = database.prepare(&statement.replace('$', "?")).unwrap();
    let rows = prepared.query_map(rusqlite::params_from_iter(parameters), |row| row.get(0)).unwrap();
    let mut column: Vec<i64> = rows.map(|row| row.unwrap()).collect();
    column.sort_unstable();
    column
}

#[test]
fn the_items_of_a_gap_go_unless_an_older_branch_inherits_them() {
    // The gap has the edit 1 and hides the items 1 to 4. The branches, the limit, and the items that go.
    let cases: &[(&[Branch], i64, &[i64])] = &[
        (&[], NO_LIMIT, &[1, 2, 3, 4]),
        (&[], 2, &[3, 4]),
        (&[], 0, &[]),
        // An older branch keeps the items before its start.
        (&[(1, 0, 0)], NO_LIMIT, &[1, 2, 3, 4]),
        (&[(3, 0, 0)], NO_LIMIT, &[3, 4]),
        (&[(6, 0, 0)], NO_LIMIT, &[]),
        // A younger one has never seen them.
        (&[(6, 1, 0)], NO_LIMIT, &[1, 2, 3, 4]),
        // Reasoning stays only from `reasoning_from` on.
        (&[(6, 0, 3)], NO_LIMIT, &[1]),
        (&[(6, 0, 4)], NO_LIMIT, &[1, 3]),
        // One branch that needs an item is enough.
        (&[(6, 0, 4), (2, 0, 0)], NO_LIMIT, &[3]),
    ];
    for &(branches, limit, expected) in cases {
        let removed = run(&thread_with(branches), DELETE_UNNEEDED_ITEMS, &[THREAD, 1, 1, 5, limit]);
        assert_eq!(removed, expected, "{branches:?}, at most {limit}");
    }
}

#[test]
fn a_deleted_branch_wakes_its_parent_only_if_it_gives_up_inherited_reasoning() {
    // The branch, the first reasoning that its own branches need, and its `reasoning_from` afterwards.
    let cases = [((4, 0, 1), 3, 3), ((4, 0, 1), 9, 9), ((4, 0, 3), 3, 3), ((4, 0, 3), 1, 3), ((4, 0, 4), 9, 4)];
    for (branch, needed_from, expected) in cases {
        let database = thread_with(&[branch]);
        let woken = run(&database, INHERIT_LESS_REASONING, &[THREAD + 1, needed_from]);
        assert_eq!(run(&database, "SELECT reasoning_from FROM thread_branches", &[]), [expected], "{branch:?}");
        let has_changed = expected != branch.2;
        assert_eq!(woken, if has_changed { vec![THREAD] } else { Vec::new() }, "{branch:?}");
    }
}

#[test]
fn a_deleted_thread_stays_until_its_last_branch_is_gone() {
    let cases: &[(&[Branch], DeletedThread)] = &[
        (&[], DeletedThread::Goes),
        (&[(0, 0, 0)], DeletedThread::Stays { reasoning_from: 0 }),
        (&[(6, 0, 4), (3, 1, 2)], DeletedThread::Stays { reasoning_from: 2 }),
    ];
    for (branches, expected) in cases {
        let select = FIRST_NEEDED_REASONING.replace('$', "?");
        let first_needed = thread_with(branches).query_row(&select, [THREAD], |row| row.get(0)).unwrap();
        assert_eq!(DeletedThread::of(first_needed), *expected, "{branches:?}");
    }
}

#[test]
fn a_gap_is_settled_only_if_it_had_fewer_rows_than_the_batch_allowed() {
    // The rows that the batch still allowed, those that were removed, whether the gap is settled, and the rows left.
    let cases = [(128, 0, true, 127), (128, 5, true, 122), (128, 127, true, 0), (128, 128, false, 0), (1, 1, false, 0)];
    for (allowed, removed, is_finished, rows_left) in cases {
        assert_eq!(GapProgress::after(allowed, removed), GapProgress { is_finished, rows_left });
    }
}

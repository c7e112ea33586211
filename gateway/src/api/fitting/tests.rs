//! The cases of each decision. A conversation is written with one letter for each item: `S`ystem, `U`ser, `A`ssistant, a tool's `C`all
//! and its `R`esult, and `Z` for a compaction. All but the last weigh the same.

use super::*;
use crate::item::{ItemStatus, Speaker, ToolOutput};

fn conversation(letters: &str) -> Vec<Item> {
    let item = |(index, letter): (usize, char)| {
        let text = "x".to_owned();
        // The nth result answers the nth call.
        let call_id = letters[..index].matches(letter).count().to_string();
        let body = match letter {
            'S' => ItemBody::text(Speaker::System, text),
            'U' => ItemBody::text(Speaker::User, text),
            'A' => ItemBody::text(Speaker::Assistant, text),
            'C' => ItemBody::FunctionCall { call_id, name: "tool".to_owned(), namespace: None, arguments: text },
            'R' => ItemBody::FunctionCallOutput { call_id, output: ToolOutput::Text(text) },
            'Z' => ItemBody::Compaction { encrypted_content: text, carried: Vec::new() },
            other => panic!("{other} stands for no item"),
        };
        Item { id: index.to_string(), status: ItemStatus::Completed, body }
    };
    letters.char_indices().map(item).collect()
}

fn window((cut, turn_start): (usize, usize)) -> Window {
    Window { cut, turn_start }
}

#[test]
fn the_turn_is_what_the_model_has_not_answered() {
    // The conversation, the index of the request's first item, and the start of the turn.
    let cases = [
        ("SUAU", 3, 3),
        ("SUAUU", 3, 3),
        ("SUCR", 3, 3),
        // The client sends the whole conversation.
        ("SUAU", 0, 3),
        ("SU", 0, 1),
        // A stored question without an answer is history, unless the request has no input.
        ("SUAUU", 4, 4),
        ("SUAUU", 5, 3),
        ("SUA", 2, 2),
        ("SUAZ", 4, 4),
        ("S", 0, 1),
        ("", 0, 0),
    ];
    for (letters, first_input, expected) in cases {
        let items = conversation(letters);
        let items: Vec<_> = items.iter().collect();
        let start = turn_start(&items, truncation::leading(&items), first_input);
        assert_eq!(start, expected, "{letters} with input from {first_input}");
    }
}

#[test]
fn the_first_window_repeats_the_previous_cut_but_keeps_the_turn_and_its_calls() {
    // The conversation, the previous cut, the start of the turn, and the first cut.
    let cases = [("SUAUAU", 0, 5, 0), ("SUAUAU", 3, 5, 3), ("SUAUAU", 6, 5, 5), ("SUCCRR", 4, 4, 2)];
    for (letters, previous_cut, turn_start, cut) in cases {
        let items = conversation(letters);
        let items: Vec<_> = items.iter().collect();
        assert_eq!(Window::first(&items, previous_cut, turn_start), Window { cut, turn_start }, "{letters}");
    }
}

#[test]
fn the_cut_advances_by_whole_steps_until_only_the_turn_and_its_calls_are_left() {
    // The conversation, the window, and the next cut.
    let cases = [
        ("SUAUAUCR", (0, 7), Some(3)),
        ("SUAUAUCR", (3, 7), Some(5)),
        ("SUAUAUCR", (5, 7), Some(6)),
        ("SUAUAUCR", (6, 7), None),
        ("SUAUAUAUAUAUAUAUAU", (0, 17), Some(5)),
        // Neither the leading instructions nor what a compaction has replaced can be cut.
        ("SU", (0, 1), None),
        ("SUAZCR", (0, 5), Some(4)),
        ("SUCZR", (0, 4), None),
    ];
    for (letters, before, expected) in cases {
        let items = conversation(letters);
        let items: Vec<_> = items.iter().collect();
        let next = window(before).with_less_history(&items, truncation::leading(&items));
        assert_eq!(next, expected.map(|cut| Window { cut, ..window(before) }), "{letters} from {before:?}");
    }
}

#[test]
fn the_turn_shrinks_no_further_than_to_its_last_question() {
    let cases = [
        ("SUUU", (0, 1), Some((2, 2))),
        ("SUUU", (2, 2), Some((3, 3))),
        ("SUUU", (3, 3), None),
        // The instructions before a question stay with it.
        ("SUSU", (0, 1), Some((2, 2))),
        ("SUCRU", (2, 3), Some((4, 4))),
        ("SUCR", (2, 3), None),
        ("S", (0, 1), None),
    ];
    for (letters, before, expected) in cases {
        let items = conversation(letters);
        let items: Vec<_> = items.iter().collect();
        let next = window(before).with_shorter_turn(&items, truncation::leading(&items));
        assert_eq!(next, expected.map(window), "{letters} from {before:?}");
    }
}

#[test]
fn a_compaction_spares_the_whole_turn_first_and_then_its_last_part() {
    // `summary_end` and `turn_items` of each attempt.
    type Attempts = &'static [(usize, usize)];
    // The conversation, the number of items in its turn, and the attempts.
    let cases: &[(&str, usize, Attempts)] = &[
        ("SUAU", 1, &[(3, 1)]),
        ("SUAUU", 2, &[(3, 2), (4, 1)]),
        ("SUCR", 1, &[(2, 1), (4, 0)]),
        ("SUCRU", 2, &[(2, 2), (4, 1)]),
        // The second call still lacks its result.
        ("SUCCR", 1, &[(2, 1), (2, 0)]),
    ];
    for &(letters, turn_items, expected) in cases {
        let items = conversation(letters);
        let bodies: Vec<_> = items.iter().map(|item| &item.body).collect();
        let attempts = compaction_attempts(&bodies, turn_items);
        let attempts: Vec<_> = attempts.iter().map(|attempt| (attempt.summary_end, attempt.turn_items)).collect();
        assert_eq!(attempts, expected, "{letters}");
    }
}

#[test]
fn items_are_abridged_to_falling_powers_of_two() {
    let cases: &[(usize, &[usize])] =
        &[(0, &[]), (256, &[]), (257, &[256]), (1024, &[512, 256]), (1025, &[1024, 512, 256])];
    for &(history_bytes, expected) in cases {
        assert_eq!(item_limits(history_bytes), expected, "{history_bytes} bytes");
    }
}

#[test]
fn an_answer_is_repeated_only_if_it_was_shorter_than_its_room() {
    let cases =
        [(Some(99), Some(100), true), (Some(100), Some(100), false), (Some(99), None, false), (None, Some(100), false)];
    for (written, room, expected) in cases {
        assert_eq!(has_lacked_room(written, room), expected, "{written:?} of {room:?} tokens");
    }
}

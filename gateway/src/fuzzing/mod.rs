//! Feeds a parser with variations of valid inputs. A test draws a few hundred from a seed, and `ops/dev/fuzz` builds the same test so that
//! libFuzzer chooses them by coverage.

#![allow(unexpected_cfgs, reason = "ops/dev/fuzz sets `fuzzing`")]

mod exchanges;

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

/// Returns whether an input was accepted.
type Parse = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// A parser that must not panic.
pub struct Parser {
    pub samples: Vec<Vec<u8>>,
    /// Changes an input. It can take pieces from the second argument, which is one of the samples.
    pub mutate: fn(&[u8], &[u8], &mut SmallRng) -> Vec<u8>,
    pub parse: Parse,
}

impl Parser {
    pub fn fuzz(self, rounds: usize) {
        for sample in &self.samples {
            assert!((self.parse)(sample), "a sample is refused: {}", sample.escape_ascii());
        }
        let seed = crate::seeds::seed_or(1);
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut accepted = 0;
        for _ in 0..rounds {
            let sample = self.samples.choose(&mut rng).unwrap().clone();
            let input = (0..rng.random_range(1..4)).fold(sample, |input, _| self.vary(&input, &mut rng));
            let parsed = catch_unwind(AssertUnwindSafe(|| (self.parse)(&input)));
            accepted += usize::from(parsed.unwrap_or_else(|_| panic!("the input was {}", input.escape_ascii())));
        }
        assert!((rounds / 20..rounds).contains(&accepted), "{accepted} of {rounds} variations were accepted");
        #[cfg(fuzzing)]
        libfuzzer::run(self);
    }

    fn vary(&self, input: &[u8], rng: &mut SmallRng) -> Vec<u8> {
        (self.mutate)(input, self.samples.choose(rng).unwrap(), rng)
    }
}

/// Changes one value of a JSON text.
pub fn mutate_json(input: &[u8], donor: &[u8], rng: &mut SmallRng) -> Vec<u8> {
    let [mut root, mut donor] = [input, donor].map(|text| serde_json::from_slice(text).unwrap_or(Value::Null));
    let odd =
        json!([null, true, -1, 0, 1, 1e300, u32::MAX, u64::MAX, "", "\u{0}", "é€😀".repeat(30), [], [[]], {}, [{}]]);
    let piece = match rng.random() {
        true => odd.as_array().unwrap().choose(rng).unwrap().clone(),
        false => part_of(&mut donor, rng).take(),
    };
    match (part_of(&mut root, rng), piece, rng.random_range(0..4)) {
        (Value::Object(fields), _, 0) => fields.retain(|_, _| rng.random_bool(0.7)),
        (Value::Object(fields), Value::Object(more), _) => fields.extend(more.into_iter().filter(|_| rng.random())),
        (Value::Array(list), _, 0) => list.retain(|_| rng.random_bool(0.7)),
        (Value::Array(list), _, 1) => list.extend_from_within(rng.random_range(0..=list.len())..),
        (Value::Array(list), piece, 2) => list.insert(rng.random_range(0..=list.len()), piece),
        (Value::String(text), Value::String(end), 0 | 1) => {
            *text = text.chars().take(rng.random_range(0..=text.len())).chain(end.chars()).collect();
        }
        (part, piece, _) => *part = piece,
    }
    root.to_string().into()
}

fn part_of<'a>(value: &'a mut Value, rng: &mut SmallRng) -> &'a mut Value {
    let count = value.as_array().map(Vec::len).or(value.as_object().map(|fields| fields.len())).unwrap_or(0);
    if count == 0 || rng.random_bool(0.15) {
        return value;
    }
    match (value, rng.random_range(0..count)) {
        (Value::Object(fields), index) => part_of(fields.values_mut().nth(index).unwrap(), rng),
        (list, index) => part_of(&mut list[index], rng),
    }
}

#[cfg(fuzzing)]
mod libfuzzer {
    use std::ffi::{CString, c_char, c_int};
    use std::sync::OnceLock;

    use super::*;

    static PARSER: OnceLock<Parser> = OnceLock::new();

    unsafe extern "C" {
        fn LLVMFuzzerRunDriver(
            count: *mut c_int,
            words: *mut *mut *mut c_char,
            test: unsafe extern "C" fn(*const u8, usize) -> c_int,
        ) -> c_int;
        fn LLVMFuzzerMutate(data: *mut u8, size: usize, max_size: usize) -> usize;
    }

    /// Ends the process. The current folder holds the corpus.
    pub fn run(parser: Parser) {
        for (number, sample) in parser.samples.iter().enumerate() {
            std::fs::write(format!("sample-{number}"), sample).unwrap();
        }
        PARSER.get_or_init(|| parser);
        let line = format!("fuzz . {}", std::env::var("KVKEEP_FUZZ_FLAGS").unwrap());
        let mut words: Vec<_> = line.split_whitespace().map(|word| CString::new(word).unwrap().into_raw()).collect();
        // SAFETY: the words are C strings that are never freed.
        unsafe { LLVMFuzzerRunDriver(&mut (words.len() as c_int), &mut words.as_mut_ptr(), test) };
    }

    unsafe extern "C" fn test(data: *const u8, size: usize) -> c_int {
        // SAFETY: libFuzzer passes an allocation of this size.
        (PARSER.wait().parse)(unsafe { std::slice::from_raw_parts(data, size) });
        0
    }

    #[unsafe(no_mangle)]
    unsafe extern "C" fn LLVMFuzzerCustomMutator(data: *mut u8, size: usize, max_size: usize, seed: u32) -> usize {
        // SAFETY: libFuzzer passes a buffer of `max_size` bytes, of which the first `size` are the input.
        unsafe {
            if seed.is_multiple_of(4) {
                return LLVMFuzzerMutate(data, size, max_size);
            }
            let mut rng = SmallRng::seed_from_u64(seed.into());
            let mut input = PARSER.wait().vary(std::slice::from_raw_parts(data, size), &mut rng);
            input.truncate(max_size);
            data.copy_from_nonoverlapping(input.as_ptr(), input.len());
            input.len()
        }
    }
}

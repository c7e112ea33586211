//! How tests wait for another thread or process.
//!
//! [`eventually`] repeats a check, [`in_time`] waits for one future, and [`patience`] is the deadline of both, and of any
//! call, socket or channel that only needs a guard against hanging. `KVKEEP_TEST_PATIENCE=3` triples these deadlines for
//! a slow machine, here and in `tests/testbed/waiting.py`.
//!
//! A deadline that is the subject of a test does not come from this crate.

use std::fmt::Debug;
use std::panic::Location;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

const VARIABLE: &str = "KVKEEP_TEST_PATIENCE";
const MAX_FACTOR: f64 = 1000.0;
const DEADLINE: Duration = Duration::from_secs(60);
const MIN_PAUSE: Duration = Duration::from_micros(100);
const MAX_PAUSE: Duration = Duration::from_millis(50);

static FACTOR: LazyLock<f64> = LazyLock::new(|| {
    let text = std::env::var_os(VARIABLE).unwrap_or_default();
    parse_factor(&text.to_string_lossy()).unwrap_or_else(|error| panic!("{error}"))
});

fn parse_factor(text: &str) -> Result<f64, String> {
    if text.is_empty() {
        return Ok(1.0);
    }
    match text.parse() {
        Ok(factor) if factor > 0.0 && factor <= MAX_FACTOR => Ok(factor),
        _ => Err(format!("{VARIABLE} is {text:?}, but must be a factor above 0 and up to {MAX_FACTOR}, such as 2.5")),
    }
}

/// Returns the time after which a test stops waiting for something that must happen.
pub fn patience() -> Duration {
    stretched(DEADLINE)
}

/// Applies `KVKEEP_TEST_PATIENCE` to a time limit that has a reason to differ from [`patience`].
///
/// # Panics
/// If the variable is not a valid factor.
pub fn stretched(time: Duration) -> Duration {
    time.mul_f64(*FACTOR)
}

/// The result of a check. `true`, `Some` and `Ok` end the wait, and an `Err` holds what the check saw instead.
pub trait Checked {
    /// What the wait returns.
    type Value;

    /// Returns the value, or the text that a timeout adds to its message.
    ///
    /// # Errors
    /// If the wait must go on.
    fn into_value(self) -> Result<Self::Value, String>;
}

impl Checked for bool {
    type Value = ();

    fn into_value(self) -> Result<(), String> {
        self.then_some(()).into_value()
    }
}

impl<T> Checked for Option<T> {
    type Value = T;

    fn into_value(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, Seen: Debug> Checked for Result<T, Seen> {
    type Value = T;

    fn into_value(self) -> Result<T, String> {
        self.map_err(|seen| format!("\nthe last check saw: {seen:?}"))
    }
}

/// Repeats `check` until it succeeds, and returns its value.
///
/// # Panics
/// After [`patience`], with `what` and the place of the caller.
#[track_caller]
pub fn eventually<C: Checked>(what: &str, check: impl AsyncFnMut() -> C) -> impl Future<Output = C::Value> {
    eventually_within(patience(), what, check)
}

/// Like [`eventually`], for a wait that needs its own limit, for example to end before a lease expires by itself.
#[track_caller]
pub fn eventually_within<C: Checked>(
    limit: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> C,
) -> impl Future<Output = C::Value> {
    // An `async fn` cannot know its caller.
    let place = Location::caller();
    async move {
        let wait = Wait { what, place, limit, began: Instant::now() };
        loop {
            let pause = match check().await.into_value() {
                Ok(value) => return value,
                Err(seen) => wait.next_pause(&seen),
            };
            tokio::time::sleep(pause).await;
        }
    }
}

/// Like [`eventually`], but blocks the thread.
#[track_caller]
pub fn eventually_blocking<C: Checked>(what: &str, mut check: impl FnMut() -> C) -> C::Value {
    let wait = Wait { what, place: Location::caller(), limit: patience(), began: Instant::now() };
    loop {
        match check().into_value() {
            Ok(value) => return value,
            Err(seen) => std::thread::sleep(wait.next_pause(&seen)),
        }
    }
}

/// Waits for a future, and returns its output.
///
/// # Panics
/// After [`patience`], with `what` and the place of the caller.
#[track_caller]
pub fn in_time<F: Future>(what: &str, future: F) -> impl Future<Output = F::Output> {
    let place = Location::caller();
    async move {
        let wait = Wait { what, place, limit: patience(), began: Instant::now() };
        tokio::time::timeout(wait.limit, future).await.unwrap_or_else(|_| wait.fail(""))
    }
}

struct Wait<'a> {
    what: &'a str,
    place: &'static Location<'static>,
    limit: Duration,
    began: Instant,
}

impl Wait<'_> {
    /// Pauses grow, so that a short wait ends soon and a long one leaves the processors to what it waits for.
    fn next_pause(&self, seen: &str) -> Duration {
        let waited = self.began.elapsed();
        if waited >= self.limit {
            self.fail(seen);
        }
        (waited / 2).clamp(MIN_PAUSE, MAX_PAUSE)
    }

    fn fail(&self, seen: &str) -> ! {
        panic!("{}: not within {:?} ({VARIABLE} stretches this): {}{seen}", self.place, self.limit, self.what)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_a_positive_number_is_a_factor() {
        assert_eq!(parse_factor(""), Ok(1.0));
        assert_eq!(parse_factor("2.5"), Ok(2.5));
        for text in ["0", "-1", "twice", "inf", "NaN", "1e30"] {
            let error = parse_factor(text).unwrap_err();
            assert!(error.starts_with(&format!("{VARIABLE} is {text:?}")), "{error}");
        }
    }

    #[tokio::test]
    async fn a_wait_returns_the_first_value() {
        let mut values = [None, Some(1), None, Some(2)].into_iter();
        assert_eq!(eventually("a value", async || values.next().unwrap()).await, 1);
        assert_eq!(eventually_blocking("a value", || values.next().unwrap()), 2);
        assert_eq!(in_time("a value", async { 3 }).await, 3);
    }

    #[tokio::test]
    async fn a_timeout_names_the_stretched_limit_the_subject_and_the_caller() {
        const FORM: &str = "KVKEEP_TEST_WAIT";
        let line = line!();
        match std::env::var(FORM).as_deref() {
            Ok("async") => eventually("it rains", async || Err::<(), _>("sun")).await,
            Ok("blocking") => eventually_blocking("it rains", || false),
            Ok(_) => in_time("it rains", std::future::pending::<()>()).await,
            Err(_) => {}
        }
        for (form, offset, seen) in [("async", 2, "the last check saw: \"sun\""), ("blocking", 3, ""), ("one", 4, "")] {
            let mut test = Command::new(std::env::current_exe().unwrap());
            test.args(["a_timeout_names", "--nocapture"]).env(FORM, form).env(VARIABLE, "0.001");
            let message = String::from_utf8(test.output().unwrap().stderr).unwrap();
            let place = format!("{}:{}:", file!(), line + offset);
            for part in [&place, "not within 60ms", "it rains", seen] {
                assert!(message.contains(part), "{part:?} is missing in {message}");
            }
        }
    }
}

//! Replaces the printing macros of `std` in this crate, so that no file name and no text of a trace can command the terminal.
//!
//! JSON must pass [`kvkeep_input::printable_json`] first, because the escapes of these macros are not those of JSON.

macro_rules! print {
    ($($text:tt)+) => { std::print!("{}", kvkeep_input::printable_lines(&format!($($text)+))) };
}

macro_rules! println {
    () => { std::println!() };
    ($($text:tt)+) => { print!("{}\n", format_args!($($text)+)) };
}

macro_rules! eprint {
    ($($text:tt)+) => { std::eprint!("{}", kvkeep_input::printable_lines(&format!($($text)+))) };
}

macro_rules! eprintln {
    () => { std::eprintln!() };
    ($($text:tt)+) => { eprint!("{}\n", format_args!($($text)+)) };
}

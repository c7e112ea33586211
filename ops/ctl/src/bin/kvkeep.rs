//! `kvkeep` is `kvkeepctl` under another name. Packages have a link for it, which cargo cannot install.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    let program = std::env::current_exe().unwrap_or_default().with_file_name("kvkeepctl");
    let error = Command::new(program).arg0("kvkeep").args(std::env::args_os().skip(1)).exec();
    eprintln!("kvkeep: cannot start kvkeepctl: {error}. Install both programs in one folder");
    ExitCode::FAILURE
}

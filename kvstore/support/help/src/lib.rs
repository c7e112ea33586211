//! What the command lines of all programs share: shell completion, man pages, examples, the report of a wrong argument, and the log.
//!
//! A program adds [`HelpCommand`] to its subcommands with `#[command(flatten)]`, sets `max_term_width` to [`WIDTH`], writes its
//! [`examples()`] into `after_help`, and calls [`assert_help`] in a test.

mod completion;
mod examples;
mod log;
mod man;
mod names;

use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::{Command, Subcommand, ValueHint};
use clap_complete::Shell;
use kvkeep_input::printable_lines;

pub use self::examples::{assert_help, examples};
pub use self::log::log_to_stderr;
pub use self::names::{KVKEEP, is_called_as_kvkeep};

/// Most columns that a help text uses.
pub const WIDTH: usize = 100;

// Clap would take a doc comment for the description of the program.
#[expect(missing_docs)]
#[derive(Clone, Debug, Subcommand)]
pub enum HelpCommand {
    /// Print a script that completes commands and flags in a shell
    Completions {
        /// Shell that will read the script
        shell: Shell,
    },
    /// Write a man page for each command into a folder
    Man {
        /// Folder for the pages, such as ~/.local/share/man/man1. It is created if necessary
        #[arg(value_hint = ValueHint::DirPath)]
        folder: PathBuf,
    },
}

impl HelpCommand {
    /// Runs the command for a program, whose command line comes from `CommandFactory::command`.
    ///
    /// # Errors
    /// The script or the pages cannot be written.
    pub fn run(&self, program: Command) -> io::Result<()> {
        match self {
            Self::Completions { shell } => {
                match io::stdout().write_all(completion::script(*shell, &program).as_bytes()) {
                    Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(()),
                    written => written,
                }
            }
            Self::Man { folder } => man::write_pages(program, folder).map_err(|e| {
                io::Error::new(e.kind(), format!("cannot write man pages into {}: {e}", folder.display()))
            }),
        }
    }
}

/// Does what [`clap::Error::exit`] does, but keeps an argument that the error quotes from commanding the terminal.
pub fn exit(error: &clap::Error) -> ! {
    if !error.use_stderr() {
        error.exit();
    }
    // The colours are dropped, because those of clap cannot be told from those in an argument.
    let _ = write!(io::stderr(), "{}", printable_lines(&error.render().to_string()));
    std::process::exit(error.exit_code())
}

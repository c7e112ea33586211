//! `kvkeep-agent`: the program of KVKeep on hosts with GPUs.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use kvkeep_agent::probe::probe;
use kvkeep_agent::selftest::{SelftestArgs, selftest};
use kvkeep_agent::serve::{ServeArgs, serve};
use kvkeep_help::{HelpCommand, WIDTH, examples};
use kvkeep_input::{printable, printable_json, printable_lines};
use serde::Serialize;
use tracing::Level;

/// Keep blocks in the memory of GPUs, and examine and test the GPUs of this host
#[derive(Debug, Parser)]
#[command(name = "kvkeep-agent", version, propagate_version = true, max_term_width = WIDTH)]
#[command(after_help = examples(&["kvkeep-agent probe", "kvkeep-agent serve --gpu-bytes 8GiB"]))]
struct Args {
    /// Print JSON
    #[arg(long, global = true, help_heading = "Output")]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the driver, the GPUs, and how reads from NVMe reach them. The exit code is 1 if no GPU can be used
    Probe,
    /// Keep blocks in the memory of GPUs. All engines of this host share them, also after a restart
    #[command(after_help = examples(&[
        "kvkeep-agent serve --gpu-bytes 8GiB",
        "kvkeep-agent serve --gpu-bytes 20G --gpu 0,1 --endpoint local:/var/lib/kvkeep",
    ]))]
    Serve(ServeArgs),
    /// Try each call of the CUDA driver, and compare random copies with a GPU. The exit code is 1 if a trial fails
    #[command(after_help = examples(&["kvkeep-agent selftest --gpu 1 --operations 1000"]))]
    Selftest(SelftestArgs),
    #[command(flatten)]
    Help(HelpCommand),
}

fn main() -> ExitCode {
    let is_terminal = std::io::stderr().is_terminal();
    let args = Args::try_parse().unwrap_or_else(|error| kvkeep_help::exit(&error));
    let level = match args.command {
        // Warnings about planned failures say nothing.
        Command::Selftest(test) if test.faults => Level::ERROR,
        Command::Selftest(_) => Level::INFO,
        _ => Level::WARN,
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(is_terminal).with_max_level(level).init();
    match run(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("kvkeep-agent: {}", printable(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<bool, Box<dyn std::error::Error>> {
    match &args.command {
        Command::Probe => {
            let host = probe();
            print(args.json, &host, &host.to_string())?;
            Ok(!host.gpus.is_empty())
        }
        Command::Serve(args) => {
            serve(args)?;
            Ok(true)
        }
        Command::Selftest(test) => {
            let report = selftest(test);
            print(args.json, &report, &report.to_string())?;
            Ok(report.is_ok())
        }
        Command::Help(help) => {
            help.run(Args::command())?;
            Ok(true)
        }
    }
}

fn print(as_json: bool, result: &impl Serialize, text: &str) -> serde_json::Result<()> {
    println!(
        "{}",
        if as_json { printable_json(&serde_json::to_string_pretty(result)?) } else { printable_lines(text) }
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_accepts_its_examples() {
        kvkeep_help::assert_help(Args::command());
    }
}

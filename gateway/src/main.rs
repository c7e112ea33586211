//! The program `kvkeep-gateway`.

fn main() -> std::process::ExitCode {
    kvkeep_gateway::run()
}

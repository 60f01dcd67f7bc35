//! The `pontoon` binary.

fn main() -> std::process::ExitCode {
    pontoon_server::main()
}

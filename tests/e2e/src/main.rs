//! The `pontoon` program under another name. Cargo builds only a package's own binaries for its tests, so with this one the
//! tests never run a stale server.

fn main() -> std::process::ExitCode {
    pontoon_server::main()
}

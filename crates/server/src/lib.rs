//! The `pontoon` program: the store, a local development cluster, and the client commands.
//!
//! The commands are in `pontoon-cli`; this crate wires the components of a store together. It is a library so that
//! `pontoon-e2e` can build the same program for its tests.
//!
//! | file | job |
//! |---|---|
//! | `serve.rs` | `pontoon serve`: sets up the process that runs a store |
//! | `config.rs`, `config/` | validates the flags into one `Config` |
//! | `compose.rs` | starts a store from a `Config` |

use std::process::ExitCode;

use pontoon_cli::{Cli, outlet, telemetry};
use pontoon_cluster::privacy;
use pontoon_common::{BuildInfo, exit_code, one_line};

mod compose;
mod config;
mod serve;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    // Disable transparent huge pages: the first byte touched commits a whole page. With thousands of keyspaces that wastes a
    // quarter of a store's memory, with no gain in speed. If the kernel does not support the call, the only cost is that memory.
    pontoon_platform::internal::disable_huge_pages();
    BuildInfo::set_commit(env!("BUILD_COMMIT"));
    outlet::install_panic_hook();
    privacy::keep_new_files_private();
    let code = answer();
    outlet::flush();
    code
}

fn answer() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    let env = |variable: &str| std::env::var(variable).ok();
    let translate = |args, layers: &mut [_]| config::etcd::translate(args, layers, &env);
    let cli = match pontoon_cli::parse_translated(&args, &env, &config::etcd::aliases(), translate) {
        Ok(cli) => cli,
        Err(stop) => return stop.report(),
    };
    match run(cli) {
        Ok(code) => code,
        Err(error) => {
            pontoon_cli::report_error(&one_line(&error));
            ExitCode::from(exit_code(&error))
        }
    }
}

fn run(cli: Cli<config::ServeArgs, pontoon_bench::BenchCommand>) -> anyhow::Result<ExitCode> {
    telemetry::init(cli.logging())?;
    cli.run(serve::run, pontoon_bench::run)
}

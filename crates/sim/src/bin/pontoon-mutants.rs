//! Mutation testing: applies each mutation to a copy of the sources and requires that it is detected.
//!
//! `crates/sim/src/mutations.rs` describes the mutation files.
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Output};
use std::time::Instant;
use std::{env, fs, io};

use clap::Parser;
use pontoon_sim::mutations::{self, Mutation};

/// Applies each mutation to a copy of the sources. The model checker (pontoon-explore) must detect those of the Raft
/// core, the tests of pontoon-flow those of flow control, and pontoon-node-sim those of the runtime.
#[derive(Debug, Parser)]
struct Arguments {
    /// The mutations to test; all if none is given.
    mutations: Vec<String>,
    /// Test the mutations of flow control instead of those of the Raft core.
    #[arg(long)]
    flow: bool,
    /// Test the mutations of the runtime (node, transport and log store) instead of those of the Raft core.
    #[arg(long, conflicts_with = "flow")]
    nodes: bool,
    /// A mutant of the runtime survives if it is not detected within this many seconds, not counting its build.
    #[arg(long, default_value_t = 600)]
    seconds_max: u64,
    /// The repository root.
    #[arg(long, default_value = ".")]
    root: PathBuf,
    /// The directory for the source copy and its build output. It is kept to speed up the next run.
    #[arg(long, default_value = "target/mutants")]
    work: PathBuf,
    /// A mutant survives if it is not detected within this many states.
    #[arg(long, default_value_t = 1_500_000)]
    states_max: u64,
    /// The number of simulation seeds to run as well, to report whether the simulation also detects the mutant.
    #[arg(long, default_value_t = 300)]
    seeds: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match run(&arguments) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(survivors) => {
            println!("{survivors} mutations were not found: the models or the tests have a gap");
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("pontoon-mutants: {error}");
            ExitCode::from(2)
        }
    }
}

type Error = Box<dyn std::error::Error>;

/// The arguments of cargo that build the model checker and the simulation.
const BUILD_CHECKERS: &[&str] = &[
    "build",
    "--release",
    "--offline",
    "-p",
    "pontoon-sim",
    "--bin",
    "pontoon-explore",
    "--bin",
    "pontoon-seeds",
];
/// The arguments of cargo that run the tests of flow control.
const TEST_FLOW: &[&str] =
    &["test", "--offline", "-p", "pontoon-flow", "--lib", "--test", "simulation", "--test", "force"];
/// The arguments of cargo that build the simulation of the runtime.
const BUILD_NODE_SIM: &[&str] = &["build", "--release", "--offline", "-p", "pontoon-node-sim"];
/// The file in the work directory that holds the simulation of the runtime without a mutation.
const UNMODIFIED_NODE_SIM: &str = "unmodified-node-sim";

fn run(arguments: &Arguments) -> Result<usize, Error> {
    let (mut all, directory) = if arguments.flow {
        (mutations::of_flow_control(&arguments.root)?, "mutations/flow")
    } else if arguments.nodes {
        (mutations::of_runtime(&arguments.root)?, "mutations/nodes")
    } else {
        (mutations::all(&arguments.root)?, "mutations")
    };
    for name in &arguments.mutations {
        if !all.iter().any(|mutation| mutation.name == *name) {
            return Err(format!("there is no mutation {name} in crates/sim/{directory}").into());
        }
    }
    all.retain(|m| arguments.mutations.is_empty() || arguments.mutations.contains(&m.name));
    let tree = arguments.work.join("tree");
    if arguments.nodes {
        copy_sources(&arguments.root, &tree)?;
        fs::copy(build_node_sim(arguments, &tree)?, arguments.work.join(UNMODIFIED_NODE_SIM))?;
    }
    let mut survivors = 0;
    for mutation in &all {
        let began = Instant::now();
        mutation.fits(&arguments.root)?;
        copy_sources(&arguments.root, &tree)?;
        mutation.apply(&tree)?;
        let outcome = if arguments.flow {
            test_flow(arguments, &tree)?
        } else if arguments.nodes {
            simulate_nodes(arguments, &tree)?
        } else {
            check_core(arguments, mutation, &tree)?
        };
        let seconds = began.elapsed().as_secs();
        match outcome {
            Outcome::Found(how) => println!("found     {:<32} {how} ({seconds} s)", mutation.name),
            Outcome::Survived(details) => {
                survivors += 1;
                println!("SURVIVED  {:<32} {details}", mutation.name);
            }
        }
    }
    println!("{} mutations, {} found", all.len(), all.len() - survivors);
    Ok(survivors)
}

/// Whether a mutant was detected, with the text for its line of the report.
enum Outcome {
    Found(String),
    Survived(String),
}

/// Runs the model checker and the simulation on the mutated copy in `tree`.
fn check_core(arguments: &Arguments, mutation: &Mutation, tree: &Path) -> Result<Outcome, Error> {
    let target = arguments.work.join("build");
    build(cargo(tree, &target)?.args(BUILD_CHECKERS))?;
    let binaries = env::current_dir()?.join(target).join("release");
    // Search breadth-first for the shortest counterexample. If that finds none, try depth-first.
    let mut explored = explore(&binaries, mutation, "breadth", arguments.states_max)?;
    if explored.status.success() {
        explored = explore(&binaries, mutation, "depth", arguments.states_max)?;
    }
    let simulated = Command::new(binaries.join("pontoon-seeds"))
        .args(["--first", "1", "--seeds", &arguments.seeds.to_string()])
        .env("RUST_BACKTRACE", "0")
        .output()?;
    let simulation = first_failure(&simulated);
    Ok(match verdict(mutation, &explored) {
        Some(how) => Outcome::Found(format!("{how}; {simulation}")),
        None => {
            let output = String::from_utf8_lossy(&explored.stdout);
            Outcome::Survived(format!("model {}; {simulation}\n{output}", mutation.model))
        }
    })
}

/// Runs the tests of flow control on the mutated copy in `tree`.
fn test_flow(arguments: &Arguments, tree: &Path) -> Result<Outcome, Error> {
    let target = arguments.work.join("build");
    // Build first, so that a compile error does not count as a detection.
    build(cargo(tree, &target)?.args(TEST_FLOW).arg("--no-run"))?;
    let tested = cargo(tree, &target)?.args(TEST_FLOW).output()?;
    if tested.status.success() {
        return Ok(Outcome::Survived("all tests pass".to_owned()));
    }
    let output = String::from_utf8_lossy(&tested.stdout);
    let how = output.lines().find(|line| line.contains("seed ")).unwrap_or("a unit test or a scenario");
    Ok(Outcome::Found(how.chars().take(110).collect()))
}

/// Builds the simulation of the runtime from the copy in `tree`, and returns the program's path.
fn build_node_sim(arguments: &Arguments, tree: &Path) -> Result<PathBuf, Error> {
    let target = arguments.work.join("build");
    build(cargo(tree, &target)?.args(BUILD_NODE_SIM))?;
    Ok(env::current_dir()?.join(target).join("release/pontoon-node-sim"))
}

/// Simulates the mutated runtime in `tree` from seed 1 until a seed fails. The unmodified runtime must pass that seed.
fn simulate_nodes(arguments: &Arguments, tree: &Path) -> Result<Outcome, Error> {
    let simulate = |program: PathBuf, flags: &[&str]| {
        Command::new(program).args(flags).env("RUST_BACKTRACE", "0").output()
    };
    let mutant = build_node_sim(arguments, tree)?;
    let began = Instant::now();
    let simulated = simulate(mutant, &["--seconds", &arguments.seconds_max.to_string()])?;
    let seconds = began.elapsed().as_secs();
    let output = String::from_utf8_lossy(&simulated.stdout);
    if simulated.status.success() {
        return Ok(Outcome::Survived(output.lines().last().unwrap_or_default().to_owned()));
    }
    let Some(seed) = output.lines().find_map(|line| line.strip_prefix("seed ")?.split(' ').next()) else {
        return Err(format!("the simulation crashed:\n{}", String::from_utf8_lossy(&simulated.stderr)).into());
    };
    let control = simulate(arguments.work.join(UNMODIFIED_NODE_SIM), &["--first", seed, "--seeds", "1"])?;
    if !control.status.success() {
        let output = String::from_utf8_lossy(&control.stdout);
        return Err(format!("seed {seed} also fails without the mutation:\n{output}").into());
    }
    Ok(Outcome::Found(format!("{} after {seconds} s", first_failure(&simulated))))
}

fn explore(binaries: &Path, mutation: &Mutation, order: &str, states_max: u64) -> io::Result<Output> {
    Command::new(binaries.join("pontoon-explore"))
        .args([&mutation.model, "--order", order, "--states-max", &states_max.to_string()])
        .env("RUST_BACKTRACE", "0")
        .output()
}

/// The model checker's summary line, if it detected the mutant through one of the expected invariants.
fn verdict(mutation: &Mutation, explored: &Output) -> Option<String> {
    if explored.status.code() != Some(1) {
        return None;
    }
    let text = String::from_utf8_lossy(&explored.stdout);
    let line = text.lines().find(|line| line.starts_with("model "))?;
    let expected = mutation.breaks.iter().any(|property| line.contains(&format!("breaks \"{property}\"")));
    expected.then(|| line.split(": ").next().unwrap_or(line).to_owned())
}

fn first_failure(simulated: &Output) -> String {
    let text = String::from_utf8_lossy(&simulated.stdout);
    let line = text.lines().find(|line| line.starts_with("seed "));
    let property = |line: &str| line.split(" at ").next().unwrap_or(line).to_owned();
    line.map_or_else(
        || "the simulation did not find it".to_owned(),
        |line| format!("simulation: {}", property(line)),
    )
}

/// Copies the sources of all crates, and the workspace files that cargo needs.
fn copy_sources(root: &Path, tree: &Path) -> io::Result<()> {
    for directory in ["crates", "proto"] {
        copy(&root.join(directory), &tree.join(directory))?;
    }
    for file in ["Cargo.lock", "rust-toolchain.toml"] {
        fs::copy(root.join(file), tree.join(file))?;
    }
    // The copy of the sources lacks some workspace members, so drop `default-members` from its manifest.
    let manifest = fs::read_to_string(root.join("Cargo.toml"))?;
    let kept = manifest.lines().filter(|line| !line.starts_with("default-members"));
    let manifest: String = kept.flat_map(|line| [line, "\n"]).collect();
    fs::write(tree.join("Cargo.toml"), manifest)
}

/// Copies only the files that differ, to keep the build incremental.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy(&from, &to)?;
        } else if fs::read(&to).ok() != Some(fs::read(&from)?) {
            fs::copy(&from, &to)?;
        }
    }
    Ok(())
}

/// Returns a cargo command that runs in `tree` and builds into `target`.
fn cargo(tree: &Path, target: &Path) -> io::Result<Command> {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        .current_dir(tree)
        .env("CARGO_TARGET_DIR", env::current_dir()?.join(target))
        .env("RUST_BACKTRACE", "0")
        // Favour build time over execution speed: each mutant's binaries are run only briefly.
        .env("CARGO_PROFILE_RELEASE_LTO", "off")
        .env("CARGO_PROFILE_RELEASE_DEBUG", "0")
        .env("CARGO_PROFILE_RELEASE_INCREMENTAL", "true");
    Ok(command)
}

fn build(cargo: &mut Command) -> Result<(), Error> {
    let built = cargo.output()?;
    if !built.status.success() {
        return Err(format!("the copy does not build:\n{}", String::from_utf8_lossy(&built.stderr)).into());
    }
    Ok(())
}

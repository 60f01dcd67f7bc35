//! Command line for the model checker; see `pontoon_sim::explore`.
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use pontoon_sim::explore::{Limits, MODELS, Model, Order, exhaustible, explore, model};

/// Model-checks the real Raft core: searches all schedules of small groups for an invariant violation.
#[derive(Debug, Parser)]
struct Arguments {
    /// The models to check; all if none is given.
    models: Vec<String>,
    /// List the models and exit.
    #[arg(long)]
    list: bool,
    /// Stop searching a model after this many states.
    #[arg(long, default_value_t = u64::MAX)]
    states_max: u64,
    /// Stop searching a model after this many seconds.
    #[arg(long)]
    seconds_max: Option<u64>,
    /// Override a bound of every selected model, for example crashes=2 or term_max=3. May be repeated.
    #[arg(long = "bound", value_name = "NAME=NUMBER")]
    bounds: Vec<String>,
    /// Reduce each model's bounds so that an exhaustive search takes about a minute, and skip models that cannot be
    /// reduced. Fails if a search is incomplete.
    #[arg(long)]
    exhaust: bool,
    /// The search order.
    #[arg(long, value_enum, default_value_t = SearchOrder::Depth)]
    order: SearchOrder,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SearchOrder {
    /// Breadth-first: finds the shortest counterexamples, but needs more memory.
    Breadth,
    /// Depth-first: needs little memory.
    Depth,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        for model in MODELS {
            println!("{:<22} {}", model.name, model.about);
        }
        return ExitCode::SUCCESS;
    }
    let mut models: Vec<&Model> = Vec::new();
    for name in &arguments.models {
        let Some(model) = model(name) else {
            eprintln!("pontoon-explore: there is no model {name}; --list names them");
            return ExitCode::from(2);
        };
        models.push(model);
    }
    if models.is_empty() {
        models.extend(MODELS);
    }
    if arguments.exhaust {
        models.retain(|model| exhaustible(model).is_some());
    }
    let limits =
        Limits { states_max: arguments.states_max, time_max: arguments.seconds_max.map(Duration::from_secs) };
    let order = match arguments.order {
        SearchOrder::Breadth => Order::Breadth,
        SearchOrder::Depth => Order::Depth,
    };
    let (mut states, mut exhausted) = (0, 0);
    let all = models.len();
    for model in models {
        let mut model = if arguments.exhaust { exhaustible(model).unwrap_or(*model) } else { *model };
        for bound in &arguments.bounds {
            if let Err(reason) = set(&mut model, bound) {
                eprintln!("pontoon-explore: {bound}: {reason}");
                return ExitCode::from(2);
            }
        }
        let began = Instant::now();
        match explore(&model, order, limits) {
            Ok(report) => {
                println!("{report} ({:.1} s)", began.elapsed().as_secs_f64());
                states += report.states;
                exhausted += usize::from(report.complete);
            }
            Err(counterexample) => {
                println!("{counterexample}");
                return ExitCode::FAILURE;
            }
        }
    }
    println!("{states} states in all, {exhausted} of {all} models exhausted, every property holds");
    if arguments.exhaust && exhausted < all { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn set(model: &mut Model, bound: &str) -> Result<(), &'static str> {
    let (name, number) = bound.split_once('=').ok_or("expected NAME=NUMBER")?;
    model.bound(name, number.parse().map_err(|_| "expected a number from 0 to 255")?)
}

//! Random sequences of operator commands against a model, on two secure clusters and a standby of the first.
//!
//! `docs/src/contributing/sequences.md` lists the properties and the variables that choose a sequence.
//!
//! | file | job |
//! |---|---|
//! | `sequences/sites.rs` | starts the clusters, and runs and interrupts commands |
//! | `sequences/model.rs` | the expected tenants, their data and their credentials |
//! | `sequences/choice.rs` | chooses the next command |
//! | `sequences/operator.rs` | runs a command, follows its advice, and updates the model |
//! | `sequences/clients.rs` | the tenants' writes |
//! | `sequences/checks.rs` | compares the clusters with the model |
//! | `sequences/minorities.rs` | sequences on five stores, of which a minority is paused or cut off |
//! | `sequences/revocations.rs` | fixed sequences in which a former owner revokes certificates |

use std::ops::Range;

use pontoon_harness::Random;
use pontoon_testing::variant;

use self::choice::Kind;
use self::model::Model;
use self::operator::Job;
use self::sites::Sites;

mod checks;
mod choice;
mod clients;
mod minorities;
mod model;
mod operator;
mod revocations;
mod sites;

/// The state of one sequence.
struct Run {
    random: Random,
    sites: Sites,
    model: Model,
    /// The kinds of commands in this sequence.
    kinds: Vec<Kind>,
    /// The commands that were interrupted, and are not resumed yet.
    pending: Vec<Job>,
    /// The number of 10 kB values in a large revision.
    bulk_values: usize,
}

impl Run {
    fn one_in(&mut self, n: usize) -> bool {
        self.random.below(n) == 0
    }

    fn pick<T>(&mut self, options: impl IntoIterator<Item = T>) -> Option<T> {
        let mut options: Vec<_> = options.into_iter().collect();
        (!options.is_empty()).then(|| options.swap_remove(self.random.below(options.len())))
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}

async fn run(seed: u64) {
    let mut random = Random(seed);
    // Swarm testing: a sequence that omits some kinds of commands combines the others more often.
    let mut kinds: Vec<_> = Kind::ALL.into_iter().filter(|_| random.below(4) > 0).collect();
    if let Ok(names) = std::env::var("PONTOON_KINDS") {
        kinds = names.split(',').map(Kind::named).collect();
    }
    let (is_finalized, stores) = (random.below(3) > 0, if seed.is_multiple_of(4) { 4 } else { 1 });
    // A large revision exceeds a request, a transaction and a loader's chunk. In some sequences it exceeds a log entry too.
    let bulk_values = if seed.is_multiple_of(10) { 1800 } else { 150 };
    let sites = Sites::start(Some(seed), stores, is_finalized);
    let mut run =
        Run { random, sites, model: Model::new(is_finalized), kinds, pending: Vec::new(), bulk_values };
    for _ in 0..setting("PONTOON_STEPS", variant(20, 40)) {
        run.step().await;
    }
    run.resume_all().await;
    run.check(&Vec::from_iter(0..run.model.tenants.len())).await;
}

/// Returns the seeds to run. The long variant of a test has `long` of them.
fn seeds(long: u64) -> Range<u64> {
    let first = setting("PONTOON_SEED", 1);
    let default_count = if std::env::var_os("PONTOON_SEED").is_some() { 1 } else { variant(1, long) };
    first..first + setting("PONTOON_SEEDS", default_count)
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_survive_random_sequences_of_commands() {
    for seed in seeds(10) {
        Box::pin(run(seed)).await;
    }
}

//! The state-space search: a frontier and a set of visited states.

use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::model::Model;
use super::seen::Seen;
use super::world::{Action, DigesterPool, World};
use crate::raft::invariants::Violation;

/// The order in which the model checker visits states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Breadth-first: finds the shortest counterexamples, but the frontier needs more memory.
    Breadth,
    /// Depth-first: needs little memory.
    Depth,
}

/// The limits at which the model checker stops before it has visited every state.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of states.
    pub states_max: u64,
    /// The maximum running time.
    pub time_max: Option<Duration>,
}

impl Limits {
    /// No limit on the number of states or the running time.
    pub const NONE: Self = Self { states_max: u64::MAX, time_max: None };
}

/// The statistics of one search of the model checker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The model's name.
    pub model: &'static str,
    /// The number of distinct states visited. It excludes states that were skipped because an earlier state
    /// allows all of their step sequences.
    pub states: u64,
    /// The number of state transitions that the model checker tried.
    pub transitions: u64,
    /// The greatest number of steps from the initial state at which a state was first reached.
    pub depth: u32,
    /// Whether the search was exhaustive.
    pub complete: bool,
    /// The highest committed index in any state.
    pub committed_max: u64,
    /// The maximum number of simultaneous leaders, each in a different term.
    pub leaders_max: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { model, states, transitions, depth, complete, committed_max, leaders_max } = self;
        let exhausted = if *complete { "exhausted" } else { "not exhausted" };
        write!(
            f,
            "{model}: {exhausted}; states {states}, transitions {transitions}, depth {depth}, committed up to \
             {committed_max}, at most {leaders_max} leaders at once"
        )
    }
}

/// A sequence of steps that violates an invariant.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The statistics of the search up to the invariant violation.
    pub report: Report,
    /// The violated invariant.
    pub violation: Violation,
    /// The steps from the initial state to the invariant violation, one line each.
    pub steps: Vec<String>,
    /// The status of the replicas before the step that violates the invariant.
    pub before: String,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { report, violation, steps, before } = self;
        writeln!(
            f,
            "model {} breaks \"{}\" after {} steps ({} states seen): {}",
            report.model,
            violation.invariant,
            steps.len(),
            report.states,
            violation.detail
        )?;
        for (number, step) in steps.iter().enumerate() {
            writeln!(f, "{:>4} {step}", number + 1)?;
        }
        write!(f, "before the last step:\n{before}")
    }
}

/// A path from the initial state, as a linked list from its last step backwards.
#[derive(Debug)]
struct Path {
    action: Action,
    before: Option<Rc<Self>>,
}

/// A state that the search has reached, but whose successors it has not generated yet.
#[derive(Debug)]
struct Open {
    world: World,
    path: Option<Rc<Path>>,
    depth: u32,
}

/// Visits every state of `model`, within `limits`.
///
/// # Errors
/// A state violates an invariant.
pub fn explore(model: &Model, order: Order, limits: Limits) -> Result<Report, Box<Counterexample>> {
    let began = Instant::now();
    let mut digester = DigesterPool::default();
    let mut report = Report {
        model: model.name,
        states: 1,
        transitions: 0,
        depth: 0,
        complete: true,
        committed_max: 0,
        leaders_max: 0,
    };
    let first = match World::new(model, &mut digester) {
        Ok(world) => world,
        Err(violation) => {
            let (steps, before) = (Vec::new(), String::new());
            return Err(Box::new(Counterexample { report, violation, steps, before }));
        }
    };
    let mut seen = Seen::default();
    seen.insert_if_new(&first);
    let mut frontier = VecDeque::from([Open { world: first, path: None, depth: 0 }]);
    let mut actions = Vec::new();
    while let Some(open) = match order {
        Order::Breadth => frontier.pop_front(),
        Order::Depth => frontier.pop_back(),
    } {
        let late = || limits.time_max.is_some_and(|max| began.elapsed() > max);
        if report.states >= limits.states_max || (report.states.is_multiple_of(64) && late()) {
            report.complete = false;
            return Ok(report);
        }
        open.world.actions(model, &mut actions);
        for action in actions.drain(..) {
            report.transitions += 1;
            let next = match open.world.after(model, action, &mut digester) {
                Ok(Some(next)) => next,
                Ok(None) => continue,
                Err(violation) => {
                    let before = open.world.show();
                    let steps = describe_path(model, open.path.as_deref(), &open.world, action);
                    return Err(Box::new(Counterexample { report, violation, steps, before }));
                }
            };
            if !seen.insert_if_new(&next) {
                continue;
            }
            let depth = open.depth + 1;
            report.states += 1;
            report.depth = report.depth.max(depth);
            report.committed_max = report.committed_max.max(next.committed_max().0);
            report.leaders_max = report.leaders_max.max(next.leaders());
            let path = Some(Rc::new(Path { action, before: open.path.clone() }));
            frontier.push_back(Open { world: next, path, depth });
        }
    }
    Ok(report)
}

/// Replays a path to describe each of its steps.
fn describe_path(model: &Model, path: Option<&Path>, last: &World, action: Action) -> Vec<String> {
    let mut actions = Vec::new();
    let mut at = path;
    while let Some(step) = at {
        actions.push(step.action);
        at = step.before.as_deref();
    }
    let mut digester = DigesterPool::default();
    let mut steps = Vec::new();
    if let Ok(mut world) = World::new(model, &mut digester) {
        for action in actions.into_iter().rev() {
            steps.push(world.describe(action));
            match world.after(model, action, &mut digester) {
                Ok(Some(next)) => world = next,
                _ => break,
            }
        }
    }
    steps.push(last.describe(action));
    steps
}

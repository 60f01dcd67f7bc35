//! The flow-control class of the current task. It is task-local, so that the layers between the client and the group
//! need not pass it along.

use pontoon_flow::Class;

tokio::task_local! {
    static CLASS: Class;
}

/// Runs `work` with a flow-control class, which applies to its calls of [`Node::propose`](crate::Node::propose).
/// Tasks that it spawns do not inherit the class.
pub async fn with_class<F: Future>(class: Class, work: F) -> F::Output {
    CLASS.scope(class, work).await
}

/// Returns the current task's class; regular by default.
pub(crate) fn current() -> Class {
    CLASS.try_with(|class| *class).unwrap_or_default()
}

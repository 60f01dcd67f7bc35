//! The flow-control class of the current task. It is task-local, so that the layers between the client and the group
//! need not pass it along.

use pontoon_flow::Class;

tokio::task_local! {
    static CLASS: Class;
}

/// Runs `work` with a flow-control class, which applies to the commands that it proposes through a
/// [`GroupHandle`](crate::GroupHandle), a [`Replica`](crate::Replica) or the [`Node`](crate::Node). Tasks that it spawns do not
/// inherit the class.
///
/// Give bulk work [`Class::Elastic`]. Its commands then wait outside the log until every live replica keeps up, so regular
/// commands overtake them. A managed store also has at most 512 KiB or 128 of them in flight for each group.
/// `examples/classes.rs` shows the effect.
pub async fn with_class<F: Future>(class: Class, work: F) -> F::Output {
    CLASS.scope(class, work).await
}

/// Returns the current task's class; regular by default.
pub(crate) fn current() -> Class {
    CLASS.try_with(|class| *class).unwrap_or_default()
}

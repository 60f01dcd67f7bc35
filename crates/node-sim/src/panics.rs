//! Turns every panic during a run into a violation, including those that tokio or the node catches.

use std::cell::RefCell;
use std::panic;
use std::sync::{Arc, Once};

use crate::world::World;

thread_local! {
    static WATCHED: RefCell<Option<Arc<World>>> = const { RefCell::new(None) };
}

/// Reports the current thread's panics to a run until it is dropped.
#[derive(Debug)]
pub struct PanicWatch(());

pub fn watch(world: Arc<World>) -> PanicWatch {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if let Ok(Some(world)) = WATCHED.try_with(|watched| watched.borrow().clone()) {
                world.violate("no panic", info.to_string());
            }
            previous(info);
        }));
    });
    WATCHED.set(Some(world));
    PanicWatch(())
}

impl Drop for PanicWatch {
    fn drop(&mut self) {
        drop(WATCHED.take());
    }
}

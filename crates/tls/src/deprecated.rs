//! Former names of public items, kept so that existing programs still compile.

use crate::coalesce::{Coalesced, Flusher, coalesce_writes};
use crate::connection_state::ConnectionState;

/// Former name of [`ConnectionState`].
#[deprecated(note = "renamed to `ConnectionState`")]
pub type Belongings = ConnectionState;

/// Former name of [`Coalesced`].
#[deprecated(note = "renamed to `Coalesced`")]
pub type Gathered<T> = Coalesced<T>;

/// Former name of [`Flusher`].
#[deprecated(note = "renamed to `Flusher`")]
pub type Outlet<T> = Flusher<T>;

/// Former name of [`coalesce_writes`].
#[deprecated(note = "renamed to `coalesce_writes`")]
pub fn gather<T>(io: T) -> (Coalesced<T>, Flusher<T>) {
    coalesce_writes(io)
}

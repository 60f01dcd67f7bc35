//! The names of this crate's pools, and their sums over the process for [`pool_usage`].

use std::sync::{Arc, Mutex, PoisonError, Weak};

use pontoon_flow::tenant_pool::Size;

use pontoon_platform::internal::sharing::pool::{Pool, PoolUsage, total};

pub(crate) const LARGE_RESPONSES: &str = "large_response_bytes";
pub(crate) const WRITE_RESPONSES: &str = "write_response_bytes";
pub(crate) const STREAM_BUFFERS: &str = "stream_bytes";
pub(crate) const PASSWORD_HASHES: &str = "password_hashes";
pub(crate) const SNAPSHOTS: &str = "snapshots";

static LISTED: Mutex<Vec<Weak<Pool>>> = Mutex::new(Vec::new());

/// Creates a pool that [`pool_usage`] includes.
pub(crate) fn listed_pool(name: &'static str, size: Size) -> Arc<Pool> {
    let (pool, mut listed) = (Pool::new(name, size), LISTED.lock().unwrap_or_else(PoisonError::into_inner));
    listed.retain(|pool| pool.strong_count() > 0);
    listed.push(Arc::downgrade(&pool));
    pool
}

/// Returns the statistics of the pools for response memory, password hashes and snapshots, over all open engines of the process.
#[must_use]
pub fn pool_usage() -> Vec<PoolUsage> {
    let listed = LISTED.lock().unwrap_or_else(PoisonError::into_inner);
    let all: Vec<_> = listed.iter().filter_map(|pool| Some(pool.upgrade()?.usage())).collect();
    [LARGE_RESPONSES, WRITE_RESPONSES, STREAM_BUFFERS, PASSWORD_HASHES, SNAPSHOTS]
        .map(|name| total(name, &all))
        .into()
}

//! [`select!`](crate::select).

/// Like [`tokio::select!`] without `biased;`. A simulation polls the branches in order instead of at random.
#[macro_export]
macro_rules! select {
    ($($branches:tt)*) => {
        if $crate::thread::is_simulated() {
            ::tokio::select! { biased; $($branches)* }
        } else {
            ::tokio::select! { $($branches)* }
        }
    };
}

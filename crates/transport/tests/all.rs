//! Integration tests over real sockets. They form one binary, because each additional binary costs a full link step.

/// Runs each function as two tests, one for each [`common::Server`]. A test of the dialing side alone needs only one.
macro_rules! on_both_servers {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            #[test]
            fn tonic() {
                super::$test(crate::common::Server::Tonic);
            }

            #[test]
            fn pontoon() {
                super::$test(crate::common::Server::Pontoon);
            }
        }
    )+};
}

mod common;
mod credits;
mod dead_dialers;
mod dead_links;
mod flapping;
mod health;
mod hello;
mod large_messages;
mod lineage;
mod links;
mod releases;
mod snapshots;

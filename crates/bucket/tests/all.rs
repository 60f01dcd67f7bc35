//! The crate's integration tests, in one binary, because each additional binary would be compiled and linked separately.

mod mocks;
mod objects;

use std::path::Path;

use pontoon_bucket::testing::Server;

fn start(directory: &Path) -> Server {
    Server::built_in(directory)
}

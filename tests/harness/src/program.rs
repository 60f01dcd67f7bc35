//! The `pontoon` program under test.

use std::env;
use std::sync::LazyLock;

use crate::files::repository;

/// Returns the path of the program under test: `PONTOON_SERVER` if that is set, and otherwise the binary that Cargo built
/// for the test. A relative path starts at the root of the repository.
pub fn program() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let Some(named) = env::var_os("PONTOON_SERVER").filter(|path| !path.is_empty()) else {
            return built_program().to_owned();
        };
        let path = repository().join(named);
        assert!(path.is_file(), "PONTOON_SERVER names {}, which is not a file", path.display());
        path.to_str().expect("a UTF-8 path").to_owned()
    });
    &PATH
}

/// Returns the path of the binary that Cargo built for the test, with the test's profile.
pub(crate) fn built_program() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let path = env::var("CARGO_BIN_EXE_pontoon").or_else(|_| env::var("CARGO_BIN_EXE_pontoon-e2e"));
        path.expect("CARGO_BIN_EXE_pontoon is set; run the test with `cargo test` or `cargo nextest run`")
    });
    &PATH
}

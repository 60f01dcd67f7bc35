//! The script that builds a container image from a binary.

use std::process::Command;

use pontoon_harness::repository;

#[test]
fn an_image_is_not_made_of_a_dynamic_binary() {
    let mut script = Command::new(repository().join("deploy/local-image"));
    let output = script.args(["pontoon:refused", "/bin/sh"]).output().expect("the script runs");
    assert!(
        output.status.code() == Some(2)
            && String::from_utf8_lossy(&output.stderr).contains("linked dynamically")
    );
}

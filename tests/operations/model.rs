//! The model of the reclaim protocol in `tests/model` holds within its small bounds, and fails without any one of its rules.

use std::process::Command;

#[test]
fn the_reclaim_model_holds_and_needs_each_rule() {
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/model/run")).output().unwrap();
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

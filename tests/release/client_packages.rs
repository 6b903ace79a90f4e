//! Today's client packages in front of a released node.

use crate::Release;
use crate::builds::Build;
use lockgate_testkit::tools;

pub fn the_packages_work_with_a_released_node(release: &Release) {
    for scenario in ["python_programs", "node_programs", "killed_holder", "modes"] {
        tools::check_packages(Build::released(release).path(), &[scenario]);
    }
}

/// A node of format 2 or earlier has no `ASYNC`.
pub fn the_packages_say_that_a_released_node_is_too_old(release: &Release) {
    tools::check_packages(Build::released(release).path(), &["released"]);
}

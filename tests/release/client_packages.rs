//! Today's client packages in front of a node of format 2 or earlier, which has no `ASYNC`.

use crate::Release;
use crate::builds::Build;
use lockgate_testkit::tools;

pub fn the_packages_say_that_a_released_node_is_too_old(release: &Release) {
    tools::check_packages(Build::released(release).path(), &["released"]);
}

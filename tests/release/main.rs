//! Compatibility with the releases: what each of them stored still opens, and the latest one's interface and nodes still work with today's.
//!
//! The files in `release/format-*/` were written by those commits and must never be edited. These tests use only the binary, so that no
//! change of the code can adjust them by accident.

#![allow(clippy::unwrap_used)]

mod builds;
mod changes;
mod files;
mod fixtures;
mod interface;
mod keyspace;
mod recovery;
mod stopped_node;
mod two_nodes;

pub struct Release {
    /// The `N` of version `0.N.0`.
    minor: u32,
    /// The format of the data that it stored.
    format: i64,
    /// The folder of its fixtures.
    folder: &'static str,
}

const RELEASES: &[Release] = &[
    Release { minor: 1, format: 1, folder: "format-1" },
    Release { minor: 2, format: 2, folder: "format-2" },
    Release { minor: 3, format: 3, folder: "format-3" },
    Release { minor: 4, format: 4, folder: "format-4" },
    Release { minor: 5, format: 5, folder: "format-5" },
    Release { minor: 6, format: 5, folder: "format-5-0.6.0" },
];

/// `scripts/build-released.sh` reads this line.
const LATEST_COMMIT: &str = "8e36f6e2";

/// Makes a test of each function, which it calls for every release from the given minor version on.
macro_rules! stored_since {
    ($($first:literal => $module:ident::$test:ident,)*) => {$(
        #[test]
        fn $test() {
            for release in RELEASES.iter().filter(|release| release.minor >= $first) {
                println!("{}", release.folder);
                $module::$test(release);
            }
        }
    )*};
}

stored_since! {
    1 => files::a_configuration_file_means_the_same,
    1 => files::the_same_settings_work_as_environment_variables,
    1 => files::a_saved_acl_file_gives_the_same_permissions,
    1 => files::an_audit_log_verifies_and_its_chain_is_continued,
    1 => files::a_data_folder_opens_with_its_locks_data_and_fence_counter,
    1 => files::an_export_file_imports_whole,
    1 => keyspace::stored_locks_and_queue_entries_are_honoured,
    2 => keyspace::a_recovery_waits_for_the_node_in_a_stored_roster,
    3 => keyspace::the_leases_in_the_mark_of_a_crashed_node_count_as_unprotected,
    3 => stopped_node::a_stored_family_is_detected_from_its_first_acquire,
    3 => stopped_node::the_leases_that_a_released_node_stored_are_restored,
    4 => stopped_node::a_stored_wide_family_covers_a_new_name,
    6 => stopped_node::a_forgotten_family_stays_forgotten,
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn todays_packages_work_with_a_released_node() {
    for scenario in ["python_programs", "node_programs", "killed_holder", "modes"] {
        lockgate_testkit::tools::check_packages(builds::Build::released().path(), &[scenario]);
    }
}

#[test]
#[ignore = "lets the released binary write its fixtures"]
fn record_fixtures() {
    let latest = RELEASES.last().unwrap();
    files::record(latest);
    keyspace::record(latest);
    stopped_node::record(latest);
}

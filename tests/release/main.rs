//! Compatibility with the releases: what each of them stored still opens, and the latest one's interface and nodes still work with today's.
//!
//! The files in `release/format-N/` were written by those commits and must never be edited. These tests use only the binary, so that no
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

/// The format of the data that a release stored.
pub struct Release {
    format: i64,
}

/// `scripts/build-released.sh` reads this line.
const LATEST_COMMIT: &str = "28e20477";
const LATEST: Release = Release { format: 5 };

/// Makes a test of each function, which it calls for every format from the given one on.
macro_rules! stored_since {
    ($($first:literal => $module:ident::$test:ident,)*) => {$(
        #[test]
        fn $test() {
            for format in $first..=LATEST.format {
                println!("format {format}");
                $module::$test(&Release { format });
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
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn todays_packages_work_with_a_released_node() {
    for scenario in ["python_programs", "node_programs", "killed_holder", "modes"] {
        lockgate_testkit::tools::check_packages(builds::Build::released().path(), &[scenario]);
    }
}

#[test]
#[ignore = "lets the released binary write the fixtures of its format"]
fn record_fixtures() {
    files::record(&LATEST);
    keyspace::record(&LATEST);
    stopped_node::record(&LATEST);
}

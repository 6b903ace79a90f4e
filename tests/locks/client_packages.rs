//! The Python and TypeScript packages, each installed into an empty project. The steps are in `tests/clients/python/packages`.

use lockgate_testkit::tools;

#[track_caller]
fn check(arguments: &[&str]) {
    tools::check_packages(&tools::binary(), arguments);
}

mod behaviour {
    use super::check;

    #[test]
    fn threads_wait_nest_and_learn_of_losses() {
        check(&["behaviour", "--libraries", "threads"]);
    }

    #[test]
    fn asyncio_tasks_wait_nest_and_learn_of_losses() {
        check(&["behaviour", "--libraries", "asyncio"]);
    }

    #[test]
    fn ioredis_tasks_wait_nest_and_learn_of_losses() {
        check(&["behaviour", "--libraries", "ioredis"]);
    }

    #[test]
    fn node_redis_tasks_wait_nest_and_learn_of_losses() {
        check(&["behaviour", "--libraries", "redis"]);
    }
}

#[test]
fn the_clients_database_login_tls_and_prefix_apply_and_plain_redis_is_refused() {
    check(&["settings"]);
}

#[test]
fn sentinel_and_cluster_clients_work_and_a_wait_outlasts_their_timeout() {
    check(&["modes"]);
}

#[test]
fn a_quorum_grants_locks_without_its_first_server() {
    check(&["quorum"]);
}

#[test]
fn python_locks_bear_a_fork_an_interrupt_and_the_end_of_an_event_loop() {
    check(&["processes"]);
}

#[test]
fn no_two_of_200_tasks_work_at_once_through_kills_restarts_a_failover_and_cancellations() {
    check(&["faults"]);
}

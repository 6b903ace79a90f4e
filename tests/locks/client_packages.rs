//! The packages for Python, TypeScript, Go and Rust. The steps are in `tests/clients/python/packages`.

use std::io;
use std::sync::{Arc, Mutex};

use lockgate_client::Locks;
use lockgate_testkit::relay::{Direction, Filter, Link, Relay};
use lockgate_testkit::{Fixture, tools};

#[track_caller]
fn check(arguments: &[&str]) {
    tools::check_packages(&tools::binary(), arguments);
}

mod behaviour {
    use super::check;

    #[test]
    fn all_packages_wait_nest_and_learn_of_losses_on_one_server() {
        check(&["behaviour", "--upstream", "server"]);
    }

    #[test]
    fn all_packages_wait_and_learn_of_losses_in_a_cluster() {
        check(&["behaviour", "--upstream", "cluster"]);
    }

    #[test]
    fn all_packages_wait_and_learn_of_losses_on_a_quorum() {
        check(&["behaviour", "--upstream", "quorum"]);
    }

    #[test]
    fn a_leader_outlasts_a_failover_of_the_production_set_up_and_campaigns_again_after_a_loss() {
        check(&["election"]);
    }

    #[test]
    fn a_leader_is_replaced_if_it_is_suspended_or_cut_off_and_not_while_it_is_healthy() {
        check(&["leaders"]);
    }

    #[test]
    fn a_capped_lease_is_renewed_or_its_loss_is_reported_before_it_ends() {
        check(&["capped_lease"]);
    }

    #[test]
    fn the_ephemeral_lock_of_a_killed_process_is_free_at_once() {
        check(&["killed_holder"]);
    }

    #[test]
    fn an_outage_of_the_upstream_costs_no_lock() {
        check(&["upstream_outage"]);
    }

    #[test]
    fn sentinel_clients_leave_a_frozen_node_and_keep_their_locks() {
        check(&["frozen_node"]);
    }

    #[test]
    fn a_master_that_hangs_neither_costs_nor_delays_a_lock_on_another() {
        check(&["hung_master"]);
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
fn python_programs_leave_no_lock_behind_however_they_end_a_hold() {
    check(&["python_programs"]);
}

#[test]
fn django_takes_locks_under_gunicorn_with_gevent() {
    check(&["gevent"]);
}

#[test]
fn node_programs_load_the_package_in_jest_and_with_either_kind_of_module() {
    check(&["node_programs"]);
}

#[test]
fn go_programs_follow_their_contexts_and_leave_no_goroutine() {
    check(&["go_programs"]);
}

#[test]
fn a_go_client_reaches_another_node_through_its_own_dialer() {
    check(&["go_dialer"]);
}

/// Records what a client sends.
#[derive(Clone, Default)]
struct Requests(Arc<Mutex<Vec<u8>>>);

impl Filter for Requests {
    fn forward_requests(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        link.send(Direction::ToTarget, bytes)
    }
}

#[tokio::test]
async fn a_free_lock_and_its_release_take_two_round_trips_in_rust() {
    let fixture = Fixture::new();
    let requests = Requests::default();
    let recorder = requests.clone();
    let relay = Relay::with_filter(&[fixture.lockgate.addr()], move || recorder.clone());
    let locks = Locks::new(&redis::Client::open(relay.url()).unwrap());
    locks.connect().await.unwrap();
    requests.0.lock().unwrap().clear();
    for _ in 0..2 {
        locks.acquire("free").await.unwrap().release().await.unwrap();
    }
    let sent = String::from_utf8(requests.0.lock().unwrap().clone()).unwrap();
    let lines: Vec<&str> = sent.lines().collect();
    let commands: Vec<&str> =
        lines.windows(3).filter(|lines| lines[0].starts_with('*')).map(|lines| lines[2]).collect();
    assert_eq!(commands, ["LOCK.ACQUIRE", "LOCK.RELEASE"].repeat(2));
}

#[test]
fn each_package_installs_from_a_git_url_and_the_go_tutorial_works() {
    check(&["git_urls"]);
}

#[test]
fn no_two_of_200_tasks_work_at_once_through_kills_restarts_a_failover_and_cancellations() {
    check(&["faults"]);
}

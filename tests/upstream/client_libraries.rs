//! The most used clients, with their default settings, in each of their modes and against each upstream.

mod application;
mod atlantis;
mod docs;
mod documented_user;
pub mod driver;
mod entry;
mod programs;
mod run;
mod shared_connection;
mod table;

/// These need Java or Go, so only `make test-all` runs them.
mod other_languages {
    use super::entry::Entry;
    use super::programs::compare;
    use super::run::check_clients;
    use super::shared_connection::check_libraries;
    use lockgate_testkit::upstream::UpstreamKind;

    #[test]
    #[ignore = "takes up to a minute; part of `make test-long`"]
    fn clients_work_in_front_of_one_redis() {
        check_clients(UpstreamKind::OneServer, Entry::Direct);
    }

    #[test]
    fn clients_work_in_front_of_sentinel() {
        check_clients(UpstreamKind::Sentinel, Entry::Direct);
    }

    #[test]
    #[ignore = "takes up to a minute; part of `make test-long`"]
    fn clients_work_in_front_of_a_cluster() {
        check_clients(UpstreamKind::Cluster, Entry::Direct);
    }

    #[test]
    #[ignore = "takes up to a minute; part of `make test-long`"]
    fn clients_work_behind_one_address_in_front_of_one_redis() {
        check_clients(UpstreamKind::OneServer, Entry::Balancer);
    }

    #[test]
    fn clients_work_behind_one_address_in_front_of_a_cluster() {
        check_clients(UpstreamKind::Cluster, Entry::Balancer);
    }

    #[test]
    fn tasks_share_a_connection_in_front_of_one_redis() {
        check_libraries(UpstreamKind::OneServer);
    }

    #[test]
    #[ignore = "differs from one Redis only in how the master is found; part of `make test-long`"]
    fn tasks_share_a_connection_in_front_of_sentinel() {
        check_libraries(UpstreamKind::Sentinel);
    }

    #[test]
    fn tasks_share_a_connection_in_front_of_a_cluster() {
        check_libraries(UpstreamKind::Cluster);
    }

    #[test]
    fn tasks_share_a_connection_in_front_of_a_quorum() {
        check_libraries(UpstreamKind::Quorum);
    }

    #[test]
    fn programs_get_only_the_errors_of_redis_on_one_server() {
        compare(UpstreamKind::OneServer);
    }

    #[test]
    fn programs_get_only_the_errors_of_redis_under_sentinel() {
        compare(UpstreamKind::Sentinel);
    }

    #[test]
    fn programs_get_only_the_errors_of_redis_on_a_cluster() {
        compare(UpstreamKind::Cluster);
    }

    #[test]
    fn programs_get_only_the_errors_of_redis_on_a_quorum() {
        compare(UpstreamKind::Quorum);
    }

    #[test]
    fn the_documented_user_is_enough_for_cluster_clients() {
        super::documented_user::check_clients();
    }

    #[test]
    fn atlantis_gives_a_project_to_one_pull_request() {
        super::atlantis::check_calls();
    }
}

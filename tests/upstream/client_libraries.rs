//! The most used Java and Go clients, with their default settings, in each of their modes and against each upstream.

mod application;
mod atlantis;
mod docs;
pub mod driver;
mod run;
mod table;

/// These need Java or Go, so only `make test-all` runs them.
mod other_languages {
    use super::run::check_clients;
    use crate::reclaim::upstream::Topology;

    #[test]
    fn java_and_go_clients_work_in_front_of_one_redis() {
        check_clients(Topology::Single);
    }

    #[test]
    fn java_and_go_clients_work_in_front_of_sentinel() {
        check_clients(Topology::Sentinel);
    }

    #[test]
    fn java_and_go_clients_work_in_front_of_a_cluster() {
        check_clients(Topology::Cluster);
    }

    #[test]
    fn atlantis_gives_a_project_to_one_pull_request() {
        super::atlantis::check_calls();
    }
}

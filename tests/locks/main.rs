//! Locks under faults, limits and load, mostly on one server, and lock libraries. `tests/behaviour/` has the plain cases.

#![allow(clippy::unwrap_used)]

mod async_calls;
mod client_packages;
mod clients_queued;
mod crash;
mod data;
mod deadlocks;
mod default_rules;
mod engine;
mod fair;
mod freezes;
mod grant;
mod hand_over;
mod hints;
mod history;
mod libraries;
mod migration;
mod modes;
mod nodes;
mod pipelines;
mod queue;
mod residue;
mod rust_package;
mod self_repair;
mod set_acquires;
mod set_nx;
mod set_nx_queue;
mod shared;
mod statistics;
mod topologies;
mod totals;
mod true_history;
mod upstream;
mod wait_replicas;
mod waits;

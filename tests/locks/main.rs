//! Lock behaviour through real nodes and servers: `LOCK.*`, `SET NX`, queues, deadlocks and lock libraries.

#![allow(clippy::unwrap_used)]

mod async_calls;
mod client_packages;
mod clients_queued;
mod crash;
mod data;
mod deadlocks;
mod edge_cases;
mod engine;
mod fair;
mod freezes;
mod grant;
mod hints;
mod history;
mod holders;
mod libraries;
mod lock_commands;
mod lock_scripts;
mod migration;
mod modes;
mod nodes;
mod observe;
mod order;
mod pipelines;
mod protocol;
mod queue;
mod release;
mod release_delay;
mod residue;
mod self_repair;
mod set_acquires;
mod set_nx;
mod set_nx_queue;
mod shared;
mod topologies;
mod upstream;
mod wait_replicas;

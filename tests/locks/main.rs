//! Lock behaviour through real nodes and servers: `LOCK.*`, `SET NX`, queues, deadlocks and lock libraries.

#![allow(clippy::unwrap_used)]

mod clients_queued;
mod crash;
mod deadlocks;
mod engine;
mod family;
mod grant;
mod heal;
mod hints;
mod lock_scripts;
mod migration;
mod modes;
mod nodes;
mod order;
mod pipelines;
mod protocol;
mod queue;
mod release;
mod residue;
mod set_nx;
mod set_nx_queue;
mod topologies;
mod traps;
mod upstream;
mod wait_replicas;

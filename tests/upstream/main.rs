//! Sentinel, Cluster and quorum upstreams, and upstreams that are down, busy or misconfigured.

#![allow(clippy::unwrap_used)]

mod breaker;
mod busy_upstream;
mod client_caching;
mod client_libraries;
mod client_scripts;
mod client_wait;
mod cluster;
mod cluster_clients;
mod connection_state;
mod lost_links;
mod managed;
mod newer_commands;
mod one_address;
mod outages;
mod quorum;
mod recovery;
mod sentinel;
mod sentinel_clients;
mod sentinel_outage;
mod split_brain;
mod unusable;

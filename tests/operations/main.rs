//! The command line, configuration, monitoring, the deployment kit and the docs.

#![allow(clippy::unwrap_used)]

mod admin;
mod bench_cli;
mod check_cli;
mod config;
mod default_db;
mod dependencies;
mod docs;
mod events;
mod exec;
mod health;
mod help;
mod injected_bugs;
mod kit;
mod library_advice;
mod lifecycle;
mod locks_cli;
mod openapi;
mod page;
mod reported_failures;
mod status_cli;
mod take_over;
mod terraform;

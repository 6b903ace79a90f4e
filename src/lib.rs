//! The `lockgate` program: command line, start-up and admin HTTP server. docs/contributing/architecture.md maps the crates below it.
//! No Rust item of this workspace is a public interface.

pub mod admin;
mod app;
pub mod cli;

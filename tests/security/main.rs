//! Users, permissions, TLS and the audit log.

#![allow(missing_docs, clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;

mod access_oracle;
mod audit;
mod rights;
mod tls;
mod users;

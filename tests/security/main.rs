//! Users, permissions, TLS and the audit log.

#![allow(clippy::unwrap_used)]

mod access_oracle;
mod audit;
mod rights;
mod tls;
mod users;

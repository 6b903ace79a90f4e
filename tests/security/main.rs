//! Users, permissions, TLS and the audit log.

#![allow(clippy::unwrap_used)]

mod access_oracle;
mod audit;
mod certificate_faults;
mod permissions;
mod refusals;
mod reserved;
mod roles;
mod tls;
mod upstream_permissions;
mod users;

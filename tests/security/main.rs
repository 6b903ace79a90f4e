//! Users, permissions, TLS and the audit log.

#![allow(clippy::unwrap_used)]

mod access_oracle;
mod admin_access;
mod audit;
mod certificate_faults;
mod permissions;
mod protected_mode;
mod refusals;
mod reserved;
mod roles;
mod teams;
mod tls;
mod upstream_permissions;
mod users;

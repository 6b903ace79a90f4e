//! The `http` backend of Terraform and OpenTofu: its locks, and the states that they protect.

pub(super) mod files;
mod folder;
pub(super) mod locks;
mod record;
pub(super) mod server;
pub(super) mod states;
pub(super) mod store;
mod stored_record;

//! The client-facing proxy: listeners, worker threads, and one session per connection.

mod clients;
mod discovery;
mod drain;
mod password_rotation;
mod server;
pub mod session;
mod settings;
mod shared;
mod topology_reader;
mod unsent_subscriptions;
mod users;
mod warmup;
mod wire;
pub mod worker;

pub use self::server::{
    ProcessInheritance, ProxyHandle, RunningProxy, StartError, accept, canonical_address, is_address_in_use,
    start_proxy, start_without_clients,
};

pub use self::settings::{link_settings, lock_settings};
pub use self::shared::build_shared_state;

//! How the subcommands reach Lockgate or its upstream: blocking connections, tried on several servers if need be.

mod connection;
pub mod outage;
mod problem;
pub mod race;

pub use self::connection::{
    BlockingClient, ServerTarget, error_text, fail_on_error_reply, lossy_text, unexpected_reply,
};

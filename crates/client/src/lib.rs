//! The speed-critical parts of the `lockgate` subcommands: a blocking Redis client, the benchmark loop and the traffic analysis.

pub mod bench;
mod connection;
mod monitor_line;
pub mod outage;
pub mod race;
pub mod traffic;

pub use self::connection::{
    BlockingClient, ServerTarget, error_text, fail_on_error_reply, lossy_text, unexpected_reply,
};

//! The speed-critical parts of the `lockgate` subcommands: a blocking Redis client, the benchmark loop and the traffic analysis.

pub mod bench;
mod connection;
mod monitor_line;
pub mod outage;
pub mod traffic;

pub use self::connection::{BlockingClient, ServerTarget, check_reply, error_text, lossy_text, unexpected_reply};

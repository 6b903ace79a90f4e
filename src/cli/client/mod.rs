//! How the subcommands reach Lockgate or its upstream: the `redis` crate, on a socket with Lockgate's TLS settings.

mod connection;
mod monitor;
pub mod outage;
mod problem;
mod reply;
pub mod runtime;
mod transport;

pub use self::connection::BlockingClient;
pub use self::reply::{ValueExt, error_text, lossy_text, reply_text, to_io_error, unexpected_reply};
pub use self::transport::{NodeConnector, ServerTarget};

//! Locks and leader election through Lockgate, on the `redis` crate and tokio.
//!
//! ```no_run
//! # async fn pay() -> Result<(), Box<dyn std::error::Error>> {
//! let client = redis::Client::open("redis://127.0.0.1:7379")?;
//! let mut connection = client.get_multiplexed_async_connection().await?;
//! let locks = lockgate_client::Locks::new(&client);
//!
//! let lock = locks.acquire("orders:1").await?;
//! lock.guard::<()>(&mut connection, &redis::Cmd::set("orders:1:state", "paid")).await?;
//! lock.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A [`Lock`] is renewed until it is released or dropped, and [`Lock::lost`] tells if it ends sooner.

mod connection;
mod election;
mod error;
mod hold;
mod holders;
mod link;
mod local_queue;
mod lock;
mod locks;
mod nodes;
mod options;
mod owner;
mod reply;
mod scope;
mod session;
mod spans;
mod sync;
mod work;

pub use connection::Connector;
pub use election::{Leader, Observer};
pub use error::{Error, ErrorKind, Loss};
pub use hold::state::Lease;
pub use holders::Holder;
pub use lock::{Acquire, Lock};
pub use locks::{Builder, Locks};
pub use options::Priority;
pub use owner::unique_owner;
pub use redis;

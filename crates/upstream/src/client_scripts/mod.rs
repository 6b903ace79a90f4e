//! Makes a client's script run by its digest on every server that a link reaches.
//!
//! Clients load a script once for each connection, because on Redis it lives that long. A connection to Lockgate outlives a server, and leads
//! to many. So the node keeps the texts, and a link sends `EVAL` in place of an `EVALSHA` until its server is known to have the script. That
//! needs no retry, so it keeps the order of commands, and works in a transaction.

mod command;
mod link;
mod table;

pub use self::command::{CallForm, Digest, ScriptCommand};
pub use self::link::CallOutcome;
pub(crate) use self::link::{LinkScripts, TextCall};
pub use self::table::{KeptScript, ScriptTable};

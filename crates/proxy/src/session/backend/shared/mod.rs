//! A session's use of shared links. On one server, its commands take effect in the order in which the client has sent them.
//!
//! [`Admission`] alone decides when a command may be sent, and only its tickets lead to a link. A command waits for:
//!
//! | Earlier commands | Because | Kept in |
//! |---|---|---|
//! | on another link, or on one that is closing | links have no order among them | [`links`] |
//! | that exclusion or a common key needs first, on a sharded upstream | masters have no order among them | [`effect_order`], [`held_commands`] |
//! | a lock script that was sent by its digest | it may have to be sent again | [`script_order`] |
//! | a lock call on the same key | the engine would take this one for the owner's newer call | [`calls_in_flight`] |
//! | a blocking acquire | nothing runs before that has ended | [`blocking`] |

mod admission;
mod blocking;
mod call_order;
mod calls_in_flight;
mod effect_order;
mod held_commands;
mod links;
mod script_order;

pub use self::admission::{Admission, CallTicket, SendCommand, Ticket};
pub use self::blocking::{Turn, WaitingCall};
pub use self::call_order::{CallOrder, NewCall, WaitMode};
pub use self::effect_order::{CommandKind, Effect};
pub use self::held_commands::HeldCommands;
pub use self::links::SharedLinks;

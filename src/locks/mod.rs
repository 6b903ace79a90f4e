//! Wait queues and deadlock detection as pure logic. The caller supplies the clock and does all I/O.

mod asking;
mod claim;
mod ending;
pub mod event;
mod hand_on;
pub mod line;
mod look;
mod passing;
mod places;
pub mod rank;
mod ranking;
mod reports;
mod slab;
mod state;
pub mod survey;
pub mod victim;
pub mod wait;
pub mod wait_graph;

pub use event::{
    Action, Actor, Answer, AskedFor, Event, Form, Grant, Handed, Handing, Named, Offer, Registered, Released, Seen,
    Sent, Standing, Task, Tried, Turn,
};
pub use line::{Line, LineRules};
pub use look::Waiter;
pub use passing::Passing;
pub use places::NAME_MIN;

#[cfg(test)]
mod deadlock_tests;
#[cfg(test)]
pub(crate) mod simulation;
#[cfg(test)]
mod tests;

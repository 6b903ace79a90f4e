//! The process-wide view of all clients: the registry, `CLIENT LIST`, `CLIENT PAUSE` and the limit on buffered output.

mod filters;
mod info;
mod list;
mod outbox;
mod pause;
mod registry;

pub(crate) use self::filters::Filters;
pub(crate) use self::info::{
    AuthRecord, ClientInfo, ClientOrigin, CommandPath, ConnectionStatus, ControlRequest, Profile,
};
pub(crate) use self::list::{ListEntry, field_value, find_line, merge_client_line, parse_field_names};
pub(crate) use self::outbox::{Outbox, OutboxBudget};
pub(crate) use self::pause::ClientPause;
pub(crate) use self::registry::{AdminClient, ClientRegistration, ConnectionLimitError, Registry};

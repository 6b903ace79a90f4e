//! Decides whether a user may run a command or stay subscribed.

pub(crate) mod authorizer;
pub(crate) mod decision;
pub(crate) mod permissions;
pub(crate) mod prefix;
pub(crate) mod reserved;
pub(crate) mod script_keys;
pub(crate) mod subscriptions;

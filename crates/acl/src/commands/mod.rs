//! What the ACL knows about commands: names, categories, and the keys, channels and databases among their arguments.

pub(crate) mod builtin;
pub(crate) mod catalog;
pub(crate) mod category;
pub(crate) mod channels;
pub(crate) mod command_info;
pub(crate) mod command_reply;
pub(crate) mod custom_keys;
pub(crate) mod databases;
pub(crate) mod key_refs;
pub(crate) mod keys;
pub(crate) mod own;
pub(crate) mod reported_keys;
pub(crate) mod tips;

//! Users and their rules: parsing, listing and the ACL file.

pub(crate) mod describe;
pub(crate) mod file;
pub(crate) mod file_format;
pub(crate) mod mirror;
pub(crate) mod password;
pub(crate) mod pattern;
pub(crate) mod rule;
pub(crate) mod selector;
pub(crate) mod user;

//! The types and rules that several crates share: domain types, the lock value, ranks, the grant rule and the records of leases. Nothing here
//! does I/O, and time is passed in.

pub mod client;
pub mod decimal;
pub mod detect;
pub mod domain;
pub mod fair;
pub mod grant;
pub mod group;
pub mod hash;
pub mod locks;
pub mod mode;
pub mod recovery;
pub mod text;
pub mod value;

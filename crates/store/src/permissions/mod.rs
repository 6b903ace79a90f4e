//! The permissions that Lockgate needs on an upstream with ACLs, and how to find those that a user lacks.

mod list;
mod probe;
mod report;

pub use list::{Deployment, Need, PERMISSIONS, Permission, Rule};
pub use probe::PermissionProbe;
pub use report::{PermissionReport, grant_command};

//! Who has sent the present request.

use lockgate_proxy::session::{AdminClient, AdminUser};
use lockgate_telemetry::events::EventClient;

tokio::task_local! {
    /// The HTTP connection that the current task serves.
    pub(super) static CONNECTION: AdminClient;
    pub(super) static CALLER: Caller;
}

#[derive(Clone)]
pub(super) struct Caller {
    /// `None` for a caller with all rights, whose commands run as Lockgate.
    pub user: Option<AdminUser>,
    /// Whether it has presented a valid credential.
    pub is_signed_in: bool,
    /// Its identity for events, the audit log and lock rules.
    pub client: EventClient,
}

impl Caller {
    pub fn current() -> Caller {
        CALLER.get()
    }
}

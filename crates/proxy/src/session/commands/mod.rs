//! The handlers of the commands that Lockgate answers or rewrites, other than authentication and lock calls.

mod acl;
mod addresses;
mod client;
mod cluster;
mod cluster_redirect;
mod dedicated_serial;
mod guard;
mod lock_help;
mod prerequisites;
mod sentinel_discovery;
mod server;
mod stand_ins;
mod wait_aof;

pub use self::acl::{disconnect_deleted_users, execute_acl_command};
pub use self::addresses::{handle_address_command, queue_info_or_role, record_library, reveals_server_addresses};
pub use self::client::{execute_subcommand, run_client_command};
pub use self::cluster_redirect::{prompt_reconnect, record_cluster_command, redirect_cluster_client};
pub use self::dedicated_serial::forward_serially_on_dedicated;
pub use self::guard::run_lock_guard;
pub use self::lock_help::lock_help_reply;
pub use self::prerequisites::{flush_scripts, meet_prerequisite};
pub use self::sentinel_discovery::{answer_sentinel_discovery, limits_for_discovery};
pub use self::server::{run_command_introspection, run_deluser, run_info};
pub use self::stand_ins::{
    RESERVED_CHANNEL_ERROR, not_in_multi_error, not_while_subscribed_error, queue_local_command,
};

/// The result of a command that Lockgate executes itself.
pub struct LocalReply {
    pub reply: Vec<u8>,
    /// The command has killed its own client, so the connection is closed after the reply.
    pub closes_connection: bool,
}

impl From<Vec<u8>> for LocalReply {
    fn from(reply: Vec<u8>) -> Self {
        LocalReply { reply, closes_connection: false }
    }
}

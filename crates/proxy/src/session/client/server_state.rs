//! What a client leaves on a server beside its data, and relies on for as long as its connection is open: scripts, functions and settings.
//!
//! Links send the text of a script to a server that lacks it. Where they cannot, and for all the rest, the connection ends with the server, as
//! one to Redis does. The client then sets its state up again.

use super::Client;
use super::sent_scripts::SentScript;
use crate::session::SessionAuth;
use lockgate_resp::protocol::args::{args, is_one_of};
use lockgate_upstream::client_scripts::{CallForm, Digest, KeptScript, ScriptCommand};
use lockgate_upstream::link::scripts::CommandPermission;

/// What a command needs before it is forwarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prerequisite {
    /// Nothing. A link may add this many bytes of a script's text to the command.
    None { text_bytes: usize },
    /// The upstream has to say whether the user may send a script's text.
    TextPermission(CallForm),
    /// Something that a server may lack and cannot be given: a script that this connection has sent, or the writes before its `WAIT`.
    Lost,
    /// The node has to see whether `SCRIPT FLUSH` succeeds.
    FlushReply,
    /// The command changes a server, so the connection has to end with that server.
    Binding,
}

impl Prerequisite {
    const NONE: Prerequisite = Prerequisite::None { text_bytes: 0 };

    /// If not, the command has to run serially.
    #[inline]
    pub fn is_met(self) -> bool {
        matches!(self, Prerequisite::None { .. })
    }
}

impl Client {
    /// Notes the script that the command `name` sends, and finds what the command needs. It may be called again for the same command, and
    /// `command` may be incomplete behind its script.
    #[inline]
    pub fn check_server_state(&self, auth: &SessionAuth, name: &[u8], command: &[u8]) -> Prerequisite {
        match (name.first().map(u8::to_ascii_lowercase), name.len()) {
            (Some(b'e'), 4 | 7 | 10) | (Some(b's' | b'c' | b'm'), 6) | (Some(b'f'), 8) => self.inspect(auth, command),
            (Some(b'w'), 4 | 7) if is_one_of(name, &["wait", "waitaof"]) && self.may_have_lost_writes() => {
                Prerequisite::Lost
            }
            _ => Prerequisite::NONE,
        }
    }

    #[inline]
    pub fn mark_servers_used(&self) {
        self.changes_at_first_use.get_or_init(|| self.worker.shared.servers.change_count());
    }

    /// If so, `WAIT` would confirm writes that the master does not have. A direct connection would have closed with the former one.
    pub fn may_have_lost_writes(&self) -> bool {
        self.changes_at_first_use.get().is_some_and(|changes| *changes != self.worker.shared.servers.change_count())
    }

    fn inspect(&self, auth: &SessionAuth, command: &[u8]) -> Prerequisite {
        if auth.must_authenticate() {
            return Prerequisite::NONE;
        }
        let table = self.worker.shared.servers.scripts();
        match ScriptCommand::parse(command) {
            Some(ScriptCommand::Call(form, digest)) => return self.check_call(auth, form, &digest),
            Some(ScriptCommand::Eval(_, text)) => {
                // Even one server may not get it, because Lockgate answers some calls of lock scripts itself.
                self.add_sent(table.add(text, false), self.has_one_master());
            }
            Some(ScriptCommand::Load(text)) => self.add_sent(table.add(text, self.has_one_master()), true),
            Some(ScriptCommand::Flush) => {
                self.sent_scripts.clear();
                return Prerequisite::FlushReply;
            }
            None if changes_server(command) => return Prerequisite::Binding,
            None => {}
        }
        Prerequisite::NONE
    }

    fn check_call(&self, auth: &SessionAuth, form: CallForm, digest: &Digest) -> Prerequisite {
        let servers = &self.worker.shared.servers;
        match servers.scripts().on_call(digest, self.upstream_user(auth), form) {
            Some(KeptScript { permission: CommandPermission::Allowed, text_bytes }) => {
                return Prerequisite::None { text_bytes };
            }
            Some(KeptScript { permission: CommandPermission::Unknown, .. }) => {
                return Prerequisite::TextPermission(form);
            }
            Some(KeptScript { permission: CommandPermission::Denied, .. }) | None => {}
        }
        let Some(sent) = self.sent_scripts.find(digest) else { return Prerequisite::NONE };
        // In this order, a change either closes the connection or shows in the count.
        self.info().bind_to_servers();
        match sent.is_on_all_masters && sent.server_changes == servers.change_count() {
            true => Prerequisite::NONE,
            false => Prerequisite::Lost,
        }
    }

    fn add_sent(&self, digest: Digest, is_on_all_masters: bool) {
        let server_changes = self.worker.shared.servers.change_count();
        self.sent_scripts.add(digest, SentScript { server_changes, is_on_all_masters });
    }

    fn has_one_master(&self) -> bool {
        !self.worker.router.is_quorum() && self.worker.shared.topology.cluster().is_none()
    }

    /// The name under which the client's links look up their permission to send a script's text.
    pub fn upstream_user<'a>(&self, auth: &'a SessionAuth) -> &'a [u8] {
        self.worker.links().connector.normalize_identity(&auth.key().identity).user_name()
    }
}

/// Whether `command` gives a server something that a restart or a failover can take from it.
fn changes_server(command: &[u8]) -> bool {
    let mut argv = args(command);
    let Some((name, subcommand)) = argv.next().zip(argv.next()) else { return false };
    (is_one_of(name, &["function"]) && is_one_of(subcommand, &["load", "restore"]))
        || (is_one_of(name, &["config"]) && is_one_of(subcommand, &["set"]))
        || (is_one_of(name, &["module"]) && is_one_of(subcommand, &["load", "loadex"]))
}

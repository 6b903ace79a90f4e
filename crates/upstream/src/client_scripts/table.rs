//! The texts of clients' scripts, the servers that have them, and the users who may send them. All workers share one table. No I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use super::command::{CallForm, Digest, ScriptCommand, with_text};
use crate::link::scripts::CommandPermission;
use lockgate_core::domain::FastMap;

const SCRIPTS_MAX: usize = 10_000;
const TEXT_MAX_BYTES: usize = 1 << 20;
const ALL_TEXTS_MAX_BYTES: usize = 32 << 20;
/// Beyond these limits, a script's servers and the users are forgotten, and found out again.
const RUNS_MAX: usize = 1024;
const USERS_MAX: usize = 4096;
/// Redis 7.4 and later keep only the last 500 scripts that came with `EVAL`, which a link also uses for one that its client has loaded for
/// good. So all texts are sent again after this many new scripts.
const NEW_SCRIPTS_BEFORE_RESEND: usize = 100;

/// Identifies one run of one server, which is as long as it keeps a script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ServerRun(pub u64);

/// The servers that get the calls of a script by digest. All others get its text.
#[derive(PartialEq, Eq)]
enum Presence {
    /// The client's own `SCRIPT LOAD` or `SCRIPT FLUSH` has reached all servers, so each answers as one Redis would.
    AsTheClientLeftIt,
    /// These have run its text.
    Confirmed(Vec<ServerRun>),
}

impl Presence {
    const UNKNOWN: Presence = Presence::Confirmed(Vec::new());
}

struct Script {
    text: Arc<[u8]>,
    presence: Presence,
    /// It was sent again or called since the eviction last passed it.
    is_used: AtomicBool,
}

impl Script {
    fn mark_used(&self) {
        // Workers would contend for a flag that each call writes.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }
}

/// What the table has for one user's call.
#[derive(Clone, Copy)]
pub struct KeptScript {
    pub text_bytes: usize,
    /// Whether the user may send the text.
    pub permission: CommandPermission,
}

#[derive(Default)]
pub struct ScriptTable {
    state: RwLock<State>,
    has_scripts: AtomicBool,
}

#[derive(Default)]
struct State {
    scripts: FastMap<Digest, Script>,
    /// Spares a repeated text its SHA1.
    digests: FastMap<Arc<[u8]>, Digest>,
    /// The oldest script comes first.
    eviction_order: VecDeque<Digest>,
    text_bytes: usize,
    added_count: usize,
    /// By user name, and then by [`CallForm`].
    permissions: FastMap<Box<[u8]>, [CommandPermission; 2]>,
}

impl State {
    fn permission(&self, user: &[u8], form: CallForm) -> CommandPermission {
        self.permissions.get(user).map_or(CommandPermission::Unknown, |forms| forms[form as usize])
    }

    fn forget_confirmations(&mut self) {
        for script in self.scripts.values_mut() {
            if let Presence::Confirmed(runs) = &mut script.presence {
                runs.clear();
            }
        }
    }

    /// Evicts the oldest scripts, and gives those in use a second chance. Scripts that a client makes up for one call thus go first.
    fn make_room(&mut self, text_bytes: usize) {
        while (self.scripts.len() >= SCRIPTS_MAX || self.text_bytes + text_bytes > ALL_TEXTS_MAX_BYTES)
            && let Some(oldest) = self.eviction_order.pop_front()
        {
            if self.scripts[&oldest].is_used.swap(false, Ordering::Relaxed) {
                self.eviction_order.push_back(oldest);
            } else if let Some(script) = self.scripts.remove(&oldest) {
                self.digests.remove(&script.text);
                self.text_bytes -= script.text.len();
            }
        }
    }
}

impl ScriptTable {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        !self.has_scripts.load(Ordering::Relaxed)
    }

    /// Keeps a text that a client has sent, unless it is too long, and returns its digest. A client also sends a text when the servers have
    /// lost it. So none counts as having it any more, unless the client's command `reaches_all_servers`.
    pub fn add(&self, text: &[u8], reaches_all_servers: bool) -> Digest {
        let state = self.state.read();
        let known = state.digests.get(text).copied();
        if let Some(digest) = known {
            let script = &state.scripts[&digest];
            script.mark_used();
            // Other clients may rely on a kept script, and this command can still fail or arrive after their calls.
            if reaches_all_servers || script.presence == Presence::UNKNOWN {
                return digest;
            }
        }
        drop(state);
        let digest = known.unwrap_or_else(|| digest_of(text));
        if text.len() <= TEXT_MAX_BYTES {
            self.store(digest, text, if reaches_all_servers { Presence::AsTheClientLeftIt } else { Presence::UNKNOWN });
        }
        digest
    }

    fn store(&self, digest: Digest, text: &[u8], presence: Presence) {
        let mut state = self.state.write();
        if let Some(script) = state.scripts.get_mut(&digest) {
            script.presence = presence;
            return;
        }
        state.make_room(text.len());
        state.added_count += 1;
        if state.added_count.is_multiple_of(NEW_SCRIPTS_BEFORE_RESEND) {
            state.forget_confirmations();
        }
        let text = Arc::<[u8]>::from(text);
        state.text_bytes += text.len();
        state.digests.insert(text.clone(), digest);
        state.scripts.insert(digest, Script { text, presence, is_used: AtomicBool::new(false) });
        state.eviction_order.push_back(digest);
        self.has_scripts.store(true, Ordering::Relaxed);
    }

    /// Leaves the answer to each call to the servers, which have all run `SCRIPT FLUSH`.
    pub fn on_flush(&self) {
        self.state.write().scripts.values_mut().for_each(|script| script.presence = Presence::AsTheClientLeftIt);
    }

    /// From now on, a link may lead to a server that no client's command has reached.
    pub(crate) fn on_new_server(&self) {
        for script in self.state.write().scripts.values_mut() {
            if script.presence == Presence::AsTheClientLeftIt {
                script.presence = Presence::UNKNOWN;
            }
        }
    }

    /// Records a client's call.
    pub fn on_call(&self, digest: &Digest, user: &[u8], form: CallForm) -> Option<KeptScript> {
        let state = self.state.read();
        let script = state.scripts.get(digest)?;
        script.mark_used();
        Some(KeptScript { text_bytes: script.text.len(), permission: state.permission(user, form) })
    }

    pub fn text(&self, digest: &Digest) -> Option<Arc<[u8]>> {
        Some(self.state.read().scripts.get(digest)?.text.clone())
    }

    /// If `command` calls a kept script by its digest, returns the same call with its text.
    pub fn with_text(&self, command: &[u8]) -> Option<Vec<u8>> {
        let ScriptCommand::Call(form, digest) = ScriptCommand::parse(command)? else { return None };
        with_text(command, form, &self.text(&digest)?)
    }

    /// The text that `user` has to send in place of `digest`. `run` is `None` if the link has not reached its server yet.
    pub(super) fn text_to_send(
        &self,
        digest: &Digest,
        run: Option<ServerRun>,
        user: &[u8],
        form: CallForm,
    ) -> Option<Arc<[u8]>> {
        let state = self.state.read();
        let script = state.scripts.get(digest)?;
        let takes_digest = run.is_some_and(|run| match &script.presence {
            Presence::AsTheClientLeftIt => true,
            Presence::Confirmed(runs) => runs.contains(&run),
        });
        (!takes_digest && state.permission(user, form) != CommandPermission::Denied).then(|| script.text.clone())
    }

    pub(super) fn confirm(&self, digest: &Digest, run: ServerRun) {
        if let Some(Script { presence: Presence::Confirmed(runs), .. }) = self.state.write().scripts.get_mut(digest)
            && !runs.contains(&run)
        {
            if runs.len() >= RUNS_MAX {
                runs.clear();
            }
            runs.push(run);
        }
    }

    /// Records whether the upstream lets `user` send a script's text.
    pub fn set_permission(&self, user: &[u8], form: CallForm, permission: CommandPermission) {
        if self.state.read().permission(user, form) == permission {
            return;
        }
        let permissions = &mut self.state.write().permissions;
        if permissions.len() >= USERS_MAX {
            permissions.clear();
        }
        permissions.entry(user.into()).or_default()[form as usize] = permission;
    }
}

fn digest_of(text: &[u8]) -> Digest {
    let mut digest = [0; size_of::<Digest>()];
    digest.copy_from_slice(sha1_smol::Sha1::from(text).digest().to_string().as_bytes());
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: ServerRun = ServerRun(1);
    const SECOND: ServerRun = ServerRun(2);

    fn needs_text(table: &ScriptTable, digest: &Digest, run: ServerRun) -> bool {
        table.text_to_send(digest, Some(run), b"ann", CallForm::ReadWrite).is_some()
    }

    #[test]
    fn each_server_gets_the_text_until_it_has_run_it_and_again_when_a_client_sends_it_again() {
        let table = ScriptTable::default();
        let digest = table.add(b"return 1", false);
        assert_eq!(&digest, b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        table.confirm(&digest, FIRST);
        assert!(!needs_text(&table, &digest, FIRST) && needs_text(&table, &digest, SECOND));
        table.add(b"return 1", false);
        assert!(needs_text(&table, &digest, FIRST));
    }

    #[test]
    fn a_load_and_a_flush_are_left_to_the_server_until_there_is_a_new_one() {
        let table = ScriptTable::default();
        let digest = table.add(b"return 1", true);
        assert!(!needs_text(&table, &digest, FIRST));
        assert!(table.text_to_send(&digest, None, b"ann", CallForm::ReadWrite).is_some(), "the server is unknown");
        table.on_new_server();
        table.add(b"return 1", true);
        assert!(needs_text(&table, &digest, SECOND), "another client's load may fail");
        table.on_flush();
        assert!(!needs_text(&table, &digest, SECOND));
    }

    #[test]
    fn a_user_who_may_not_send_a_text_keeps_the_digest() {
        let table = ScriptTable::default();
        let digest = table.add(b"return 1", false);
        table.set_permission(b"ann", CallForm::ReadWrite, CommandPermission::Denied);
        assert!(!needs_text(&table, &digest, FIRST));
        assert!(table.text_to_send(&digest, Some(FIRST), b"ann", CallForm::ReadOnly).is_some());
        assert!(table.text_to_send(&digest, Some(FIRST), b"bob", CallForm::ReadWrite).is_some());
    }

    #[test]
    fn a_script_in_use_outlasts_any_number_that_are_sent_once() {
        let table = ScriptTable::default();
        let used = table.add(b"return 'used'", false);
        let unused = table.add(b"return 'unused'", false);
        for number in 0..3 * SCRIPTS_MAX {
            table.add(format!("return {number}").as_bytes(), false);
            if number % 1000 == 0 {
                assert!(table.on_call(&used, b"ann", CallForm::ReadWrite).is_some());
            }
        }
        assert!(table.text(&used).is_some() && table.text(&unused).is_none());
        let state = table.state.read();
        assert_eq!([state.scripts.len(), state.digests.len(), state.eviction_order.len()], [SCRIPTS_MAX; 3]);
    }
}

//! A node without an upstream. It is given clients' calls together with their effects on the keys, and passes them through the same
//! planning, detection and ledger as a running node. `lockgate learn` asks it which locks would be restored. No I/O.

use std::sync::Arc;

use lockgate_acl::Catalog;
use lockgate_config::url::Address;
use lockgate_core::domain::LockKey;
use lockgate_core::fair::{KeyKind, KeyProbe};
use lockgate_core::recovery::Origin;
use lockgate_libraries::detection::detect_from_waiter;
use lockgate_libraries::forwarded::{WriteCommand, WritePlan, WriteSource};
use lockgate_node::settings::{LockKeyRule, LockKeyRules, LockSettings, RuleEffect};
use lockgate_resp::commands::CommandTable;
use lockgate_resp::protocol::args::args;
use lockgate_store::forwarded::{DryRecorder, KeyChange};
use lockgate_store::recovery::KeyContent;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::epoch::MasterIdentity;

use super::LockService;

/// The user of a call is not known, so only the rules for all users apply.
const NO_USER: &[u8] = b"";

/// A call that has run on a server, in database 0.
#[derive(Debug, Clone, Default)]
pub struct SeenCall {
    /// In the protocol's encoding. Empty if a node has run one of its own scripts for the client.
    pub command: Vec<u8>,
    pub watched_keys: Vec<Vec<u8>>,
    pub changes: Vec<KeyChange>,
}

pub struct DryRun {
    service: Arc<LockService>,
    commands: CommandTable,
    catalog: Catalog,
    recorder: DryRecorder,
    client: Arc<EventClient>,
}

struct DrySource<'a> {
    rules: &'a LockKeyRules,
    client: &'a Arc<EventClient>,
    call: &'a SeenCall,
}

impl DryRun {
    pub fn new(settings: LockSettings) -> DryRun {
        let service = LockService::new(settings);
        let recorder = DryRecorder::new(service.epoch_gate().map(|gate| {
            gate.request_opening();
            gate.epoch(&Address::Tcp { host: String::new(), port: 0 }, MasterIdentity::default()).into()
        }));
        let client = Arc::new(EventClient::new(0, NO_USER));
        DryRun { service, commands: CommandTable::builtin(), catalog: Catalog::builtin(), recorder, client }
    }

    pub fn set_rules(&mut self, rules: LockKeyRules) {
        self.service.node.settings.lock_keys.replace(rules);
    }

    pub fn run(&mut self, call: &SeenCall) {
        // The tasks that a node starts would ask its peers and the upstream. They are dropped with this set.
        let tasks = tokio::task::LocalSet::new();
        let _context = tasks.enter();
        let service = self.service.clone();
        let rules = service.node.settings.lock_keys.read(LockKeyRules::clone);
        if call.command.is_empty() || self.is_run_by_engine(&rules, call) {
            let is_granted =
                |change: &&KeyChange| change.after.kind == KeyKind::String && change.before != change.after;
            for KeyChange { key, after, .. } in call.changes.iter().filter(is_granted) {
                self.recorder.record(service.node.store.leases(), key, after, Origin::Take);
            }
            return;
        }
        let entry = args(&call.command).next().and_then(|name| self.commands.find(name));
        let parse = |entry| WriteCommand::parse(entry, &self.catalog, &call.command, args(&call.command).count());
        let Some(command) = entry.filter(|entry| WriteCommand::may_write(entry)).and_then(parse) else { return };
        let source = DrySource { rules: &rules, client: &self.client, call };
        if let WritePlan::Observe(observation) = service.write_observer().plan(&source, 0, &command) {
            observation.apply_known(&call.changes, &mut self.recorder);
        }
        // Only the next holders of a detected family are of interest.
        let table = &service.libraries.detection_table;
        table.finish_adoptions(table.take_adoptions().len());
    }

    /// Whether `call` is a library's known script, which the lock engine runs in its place. A `SET NX` needs no such check, because it is
    /// recorded the same way whether the engine runs it or it is forwarded.
    fn is_run_by_engine(&self, rules: &LockKeyRules, call: &SeenCall) -> bool {
        let Some(script) = rules.known_lock_scripts().parse_eval(args(&call.command)) else { return false };
        let name = script.set_nx_args.key;
        let token = script.set_nx_args.value;
        let Some((rule, RuleEffect::Enforced)) = rules.find_effective(name, NO_USER) else { return false };
        let is_lock = self.service.write_observer().key_scope(rules, 0, name).is_lock_attempt(token, true, true);
        if is_lock && rule.detects {
            self.service.libraries.learner.on_lock_attempt(&LockKey::new(0, name), token);
        }
        is_lock
    }

    /// Detects families by their waiters and expires old attempts, as a running node does every few seconds. `content_of` returns what a
    /// key holds now.
    pub fn check_waiters(&self, content_of: impl Fn(&[u8]) -> KeyContent) {
        let LockService { node, libraries, .. } = &*self.service;
        for (key, token) in libraries.detection_table.take_suspected_waiters() {
            let KeyContent { kind, left_ms, bytes, .. } = content_of(&key.name);
            let probe = KeyProbe { kind, left_ms, stored_mask: (*bytes == *token).into(), ..KeyProbe::default() };
            detect_from_waiter(&self.service.libraries.learner, &key, &token, &probe);
        }
        libraries.detection_table.expire_attempts(node.clock.now());
    }

    /// Whether this node, with all that it has detected, would restore the key `name` after `calls` have taken it again.
    pub fn would_restore<'a>(&mut self, name: &[u8], calls: impl IntoIterator<Item = &'a SeenCall>) -> bool {
        let service = self.service.clone();
        let key = LockKey::new(0, name);
        let leases = service.node.store.leases();
        self.recorder.record(leases, &key, &KeyContent::default(), Origin::Write);
        calls.into_iter().for_each(|call| self.run(call));
        let is_restored = leases.has_lease(&key);
        self.recorder.record(leases, &key, &KeyContent::default(), Origin::Write);
        is_restored
    }
}

impl WriteSource for DrySource<'_> {
    fn rules(&self) -> &LockKeyRules {
        self.rules
    }

    fn rule_for(&self, key: &[u8]) -> Option<(&LockKeyRule, RuleEffect)> {
        self.rules.find_effective(key, NO_USER)
    }

    fn has_call_on(&self, _key_hash: u64) -> bool {
        false
    }

    fn client(&self) -> Arc<EventClient> {
        self.client.clone()
    }

    fn script_text(&self, _digest: &[u8]) -> Option<Arc<[u8]>> {
        None
    }

    fn can_refuse_script(&self) -> bool {
        false
    }

    fn can_observe_reply(&self) -> bool {
        false
    }

    fn is_watching(&self, key: &[u8]) -> bool {
        self.call.watched_keys.iter().any(|watched| watched == key)
    }

    fn follows_blocking_command(&self) -> bool {
        false
    }
}

//! Draws conclusions from what a forwarded call has done with a token: which scripts take locks, and which families have them.

use std::sync::Arc;

use lockgate_core::detect::{Evidence, Family, KeyScope, StoredFamily, is_identifier, to_family_glob};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::{KeyProbe, LeaseArg, LibraryProfile, LockScriptShape, ScriptDigest, is_token};
use lockgate_core::hash::{stable_hash, stable_key_hash};
use lockgate_node::Node;
use lockgate_node::peers::{RpcRequest, TokenUse, query};
use lockgate_telemetry::events::EventClient;
use lockgate_telemetry::rate_limit::LogRateLimiter;

use super::adoption::Adoption;
use super::table::{DetectionTable, TakeAttempt};
use crate::fair::{FairTable, announce_lock_script, token_expiry};
use crate::logic::fair::{RefusalReply, ScriptRole};

/// A call of a script, or a command that carries a token, on a key of a fair rule.
pub struct LearningCall<'a> {
    pub learner: &'a Arc<Learner>,
    pub key: &'a LockKey,
    /// The call's other keys of fair rules, if `key` is its first.
    pub further_keys: &'a [LockKey],
    pub scope: KeyScope,
    pub client: &'a Arc<EventClient>,
    pub sent_at: MonotonicTime,
}

impl LearningCall<'_> {
    /// Remembers that the call tries to store `token` until then.
    pub fn record_attempt(&self, token: Arc<[u8]>, script: Option<ScriptDigest>, until: MonotonicTime) {
        let Some(family) = Family::of_key(self.key.db, &self.key.name) else { return };
        let table = &self.learner.detection_table;
        table.record_attempt(self.key, family, self.to_attempt(token.clone(), script, until));
        // Another worker may have detected the family since this one looked.
        if self.is_undetected(&token)
            && let Some(family) = table.family_of_lock(self.key, &token)
        {
            self.learner.adoption.adopt_family(&family);
        }
    }

    fn is_undetected(&self, token: &[u8]) -> bool {
        self.scope.for_tokens([token]) == KeyScope::Undetected
    }

    fn to_attempt(&self, token: Arc<[u8]>, script: Option<ScriptDigest>, until: MonotonicTime) -> TakeAttempt {
        TakeAttempt {
            token,
            client: self.client.clone(),
            script,
            first_at: self.sent_at,
            previous_at: self.sent_at,
            last_at: self.sent_at,
            retries: 0,
            checked_retries: 0,
            until,
            refusal: None,
        }
    }

    /// Learns from the reads around the call. `tokens` are its possible tokens and `numbers` its possible leases, with their indexes in
    /// `ARGV`. `numbers` is `None` unless the call is one of a script that could take locks. `name_hash` is the script's in the catalog.
    pub fn learn(
        &self,
        (name_hash, digest): (u64, ScriptDigest),
        tokens: &[(u8, Arc<[u8]>)],
        numbers: Option<&[(u8, u64)]>,
        (before, after): (&KeyProbe, &KeyProbe),
        reply: &[u8],
    ) {
        let role = self.learner.fair_table.script_role(&digest);
        // Only a rule can make a key without an expiry a lock.
        let expires = |probe: &KeyProbe| probe.left_ms.is_some() || self.scope.is_declared();
        for (index, (token_arg, token)) in tokens.iter().enumerate().filter(|(_, (_, token))| is_token(token)) {
            let is_own_token = role.is_none_or(|(_, shape)| shape.token_arg == *token_arg);
            match (Evidence::of(before, after, index), numbers, role) {
                (Some(Evidence::Taken), Some(numbers), _) if is_own_token && expires(after) => {
                    let shape =
                        LockScriptShape { token_arg: *token_arg, lease: LeaseArg::infer(numbers, after.left_ms) };
                    return self.on_taken(digest, shape, token, after);
                }
                (Some(Evidence::Refused), _, Some((role, shape))) if is_own_token => {
                    let key_hash = stable_key_hash(self.key.db, &self.key.name);
                    self.learner.detection_table.shard(key_hash).set_refusal(
                        key_hash,
                        token,
                        RefusalReply::parse(reply),
                    );
                    if role == ScriptRole::Adds {
                        self.learner.fair_table.learn_script(digest, ScriptRole::Excludes, shape);
                    } else if role == ScriptRole::Lock && self.is_undetected(token) && expires(before) {
                        self.learner.detect_family(self.key, token);
                    }
                }
                (Some(evidence @ (Evidence::Released | Evidence::Extended)), ..) if expires(before) => {
                    let used = TokenUse {
                        key_hash: stable_key_hash(self.key.db, &self.key.name),
                        token_hash: stable_hash(&[token]),
                        is_release: evidence == Evidence::Released,
                        script: digest,
                    };
                    // A script that refreshes a cached document looks the same, so this needs more if the value is one.
                    let is_own_proof = evidence == Evidence::Extended && numbers.is_some() && is_identifier(token);
                    let holder =
                        is_own_proof.then(|| self.to_attempt(token.clone(), None, token_expiry(after, self.sent_at)));
                    self.on_token_used(name_hash, used, self.is_undetected(token), holder);
                }
                _ => {}
            }
        }
    }

    /// Learns from a release or an extension that has found none of its `tokens`. It shows a lock if some node has seen one stored.
    pub fn learn_from_late_call(&self, (name_hash, script): (u64, ScriptDigest), tokens: &[(u8, Arc<[u8]>)]) {
        for (_, token) in tokens.iter().filter(|(_, token)| is_token(token) && self.is_undetected(token)) {
            let key_hash = stable_key_hash(self.key.db, &self.key.name);
            let used = TokenUse { key_hash, token_hash: stable_hash(&[token]), is_release: false, script };
            self.on_token_used(name_hash, used, true, None);
        }
    }

    fn on_taken(&self, digest: ScriptDigest, shape: LockScriptShape, token: &Arc<[u8]>, after: &KeyProbe) {
        let until = token_expiry(after, self.sent_at);
        if LibraryProfile::of_key(after).is_none() {
            let role = if after.is_collection() { ScriptRole::Adds } else { ScriptRole::Excludes };
            self.learner.fair_table.learn_script(digest, role, shape);
            // A script that takes several strings stores its token in each.
            for key in self.further_keys.iter().filter(|_| !after.is_collection()) {
                let scope = self.learner.detection_table.scope_of(key);
                LearningCall { key, scope, ..*self }.record_attempt(token.clone(), Some(digest), until);
            }
            return self.record_attempt(token.clone(), Some(digest), until);
        }
        let key_hash = stable_key_hash(self.key.db, &self.key.name);
        self.learner.detection_table.shard(key_hash).extract(key_hash, |attempt| attempt.token == *token);
        self.learner.learn_lock_script(digest, shape);
        self.learner.detect_family(self.key, token);
        let attempt = self.to_attempt(token.clone(), Some(digest), until);
        self.learner.adoption.record_holder(self.key, &attempt, after);
        if let Some(family) = Family::of_key(self.key.db, &self.key.name) {
            self.learner.adoption.request_lease(self.key, family, attempt);
        }
    }

    /// `holder` is recorded if no node has seen the token stored.
    fn on_token_used(&self, name_hash: u64, used: TokenUse, is_undetected: bool, holder: Option<TakeAttempt>) {
        let learner = self.learner;
        let key = self.key.clone();
        match learner.detect_by_token(&used, Some((self.client, self.sent_at))) {
            Some(true) => learner.fair_table.resample_script(name_hash),
            None if is_undetected && !learner.node.membership.is_alone() => {
                let request = query::TokenUsed { used };
                let learner = learner.clone();
                self.learner.node.tasks.spawn(Box::pin(async move {
                    if learner.node.rpc.query_all(request).await.values().any(|has_detected| *has_detected) {
                        learner.fair_table.resample_script(name_hash);
                    } else if let Some(holder) = holder {
                        learner.detect_holder(&key, holder);
                    }
                }));
            }
            None if is_undetected => holder.into_iter().for_each(|holder| learner.detect_holder(&key, holder)),
            _ => {}
        }
    }
}

/// Records which scripts take locks and which families have them, and tells the peers.
pub struct Learner {
    node: Arc<Node>,
    detection_table: Arc<DetectionTable>,
    fair_table: Arc<FairTable>,
    adoption: Arc<Adoption>,
}

impl Learner {
    pub fn new(
        node: Arc<Node>,
        detection_table: Arc<DetectionTable>,
        fair_table: Arc<FairTable>,
        adoption: Arc<Adoption>,
    ) -> Self {
        Learner { node, detection_table, fair_table, adoption }
    }

    /// Handles a call that takes `key` as a lock under a rule that detects. A library's known script needs no further evidence.
    pub fn on_lock_attempt(&self, key: &LockKey, token: &[u8]) {
        if !self.detection_table.mark_used(key, token)
            && self.detection_table.scope_of(key).for_tokens([token]) == KeyScope::Undetected
        {
            self.detect_family(key, token);
        }
    }

    pub fn on_peer_family(&self, glob: &LockKey, form: Option<&[u8]>, peer: &str) {
        self.node.membership.roster().count_detection(peer);
        let family = StoredFamily::parse(glob.db, &glob.name, form, self.now_s());
        let grown = self.detection_table.update_families(self.node.clock.now(), |all| all.insert(family.clone(), true));
        self.adoption.adopt_family(grown.as_ref().inspect(|grown| log_family(grown)).unwrap_or(&family));
    }

    /// Returns whether this node has detected a lock by a token that was used through a peer.
    pub fn detect_for_peer(&self, used: &TokenUse) -> bool {
        self.detect_by_token(used, None) == Some(true)
    }

    /// Returns whether the use shows a lock, or `None` if this node has not seen the token stored. `by` is the caller, if it is on this node.
    fn detect_by_token(&self, used: &TokenUse, by: Option<(&Arc<EventClient>, MonotonicTime)>) -> Option<bool> {
        let found = |(key, attempt): (&LockKey, &TakeAttempt)| (key.clone(), attempt.clone());
        let (key, attempt) =
            self.detection_table.shard(used.key_hash).find(used.key_hash, used.token_hash).map(found)?;
        if let Some(digest) = attempt.script {
            // One script can take and extend a lock, but so does one that caches a document.
            let is_extended_by_holder = !used.is_release && is_identifier(&attempt.token);
            let scope = self.detection_table.scope_of(&key).for_tokens([&*attempt.token]);
            let is_proof = |(role, _): &(ScriptRole, _)| {
                (digest != used.script || is_extended_by_holder)
                    && (*role >= ScriptRole::Excludes || !scope.needs_exclusion(&key.name))
            };
            let Some((_, shape)) = self.fair_table.script_role(&digest).filter(is_proof) else { return Some(false) };
            self.learn_lock_script(digest, shape);
        }
        if used.is_release {
            self.detection_table.shard(used.key_hash).extract(used.key_hash, |other| other.token == attempt.token);
            self.adoption.record_whole_hold(&key, &attempt, by.unwrap_or((&attempt.client, self.node.clock.now())));
        }
        self.detect_family(&key, &attempt.token);
        // By the time that a peer's message arrives, the client may have taken the lock again with the same token.
        if let Some(family) = Family::of_key(key.db, &key.name).filter(|_| used.is_release && by.is_none()) {
            self.adoption.request_lease(&key, family, attempt);
        }
        Some(true)
    }

    fn learn_lock_script(&self, digest: ScriptDigest, shape: LockScriptShape) {
        if self.fair_table.learn_script(digest, ScriptRole::Lock, shape) {
            tracing::info!(sha1 = %digest.map(|byte| format!("{byte:02x}")).concat(), "recognized a lock script");
            announce_lock_script(&self.node.rpc, digest, shape);
            self.detection_table.request_sync();
            self.detection_table.store_announced();
        }
    }

    fn detect_holder(&self, key: &LockKey, holder: TakeAttempt) {
        let Some(family) = Family::of_key(key.db, &key.name) else { return };
        let token = holder.token.clone();
        self.detection_table.record_attempt(key, family, holder);
        self.detect_family(key, &token);
    }

    /// Records that `key` is a lock with `token`, and takes over the holders and waiters of its family on all nodes.
    pub(super) fn detect_family(&self, key: &LockKey, token: &[u8]) {
        let table = &self.detection_table;
        if table.scope_of(key).is_declared() {
            return self.adoption.adopt_family(&StoredFamily::parse(key.db, &to_family_glob(&key.name), None, 0));
        }
        let detected = table.update_families(self.node.clock.now(), |all| all.detect(key, token, self.now_s()));
        let Some((family, has_grown)) = detected else { return };
        if has_grown {
            log_family(&family);
        }
        let glob = LockKey::new(family.db, &family.pattern.glob);
        self.node.rpc.broadcast(&RpcRequest::FamilyDetected { glob, form: Some(family.form_text()) });
        table.store_announced();
        self.adoption.adopt_family(&family);
    }

    fn now_s(&self) -> u64 {
        self.node.clock.now_unix_ms() / 1000
    }
}

fn log_family(family: &StoredFamily) {
    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
    if let Some(times) = LOG_LIMITER.record_occurrence() {
        let glob = LockKey::new(family.db, &family.pattern.glob);
        tracing::info!(family = %glob, db = glob.db, times, "detected a family of locks; 'lockgate status' lists them");
    }
}

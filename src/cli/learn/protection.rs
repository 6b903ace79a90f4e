//! Asks a node's own logic whether it would restore a group of locks, under the configured rules and under a rule for that group. No I/O.

use lockgate_config::{Config, Mode, RuleConfig, RuleReclaim};
use lockgate_engine::{DryRun, LockKeyRules, LockSettings, MasterMode, SeenCall};
use lockgate_proxy::lock_settings;

use crate::cli::rules::find_rule;
use crate::cli::traffic::{Calls, LockKeyGroup, TrafficAnalysis};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protection {
    Protected,
    /// It would be protected but for this setting, which applies to all locks.
    DisabledBy(&'static str),
    /// A rule has to declare its keys.
    NeedsRule,
    /// That rule also needs `reclaim = "all"`.
    NeedsReclaimAll,
    /// Its rule has `barge`, `reclaim = "none"` or a mode other than `on`.
    TurnedOff,
    /// Its rule's `percent` leaves out some of its keys.
    Partial,
    /// A rule for its names would match data too.
    NoRuleFits,
    /// The locks are fields of a hash, which has no expiry and usually has data too.
    NoKeyOfItsOwn,
    /// The locks are sets or lists.
    UnsupportedType,
    /// No rule would protect more of its holds.
    TooLarge,
}

pub(super) struct Verdict {
    pub protection: Protection,
    /// A rule for the group has to have `reclaim = "all"`.
    pub needs_reclaim_all: bool,
}

pub(super) struct Judge<'a> {
    config: &'a Config,
    /// Sees all traffic, and so detects what a running node would.
    configured: DryRun,
    /// Tries out one rule at a time.
    trial: DryRun,
}

/// The settings of a node that protects what the rules of `config` allow.
fn protecting_settings(config: &Config) -> LockSettings {
    let mut settings = lock_settings(&Config { mode: Mode::On, ..config.clone() }, "");
    (settings.failover.recovers, settings.failover.is_strict, settings.master_mode) = (true, false, MasterMode::One);
    settings
}

/// How many of the group's sample holds `node` would not restore.
fn count_unprotected(node: &mut DryRun, group: &LockKeyGroup, calls: &Calls) -> usize {
    let holds = group.names.iter().flat_map(|name| calls.sample_holds(name).into_iter().map(move |hold| (name, hold)));
    holds.filter(|(name, hold)| !node.would_restore(name, hold.iter().map(|call| &**call))).count()
}

impl<'a> Judge<'a> {
    pub fn new(config: &'a Config) -> Self {
        let [configured, trial] = [(); 2].map(|()| DryRun::new(protecting_settings(config)));
        Judge { config, configured, trial }
    }

    pub fn observe(&mut self, call: &SeenCall) {
        self.configured.run(call);
    }

    pub fn check_waiters(&self, traffic: &TrafficAnalysis) {
        self.configured.check_waiters(|name| traffic.content_of(name));
    }

    pub fn judge(&mut self, group: &LockKeyGroup, calls: &Calls) -> Verdict {
        let unprotected = count_unprotected(&mut self.configured, group, calls);
        let [with_rule, with_reclaim_all] = [None, Some(RuleReclaim::All)].map(|reclaim| {
            let rule =
                RuleConfig { fair: true, detect: Some(false), reclaim, ..RuleConfig::for_pattern(&group.pattern) };
            self.trial.set_rules(LockKeyRules::from_config(&[rule]));
            count_unprotected(&mut self.trial, group, calls)
        });
        let needs_reclaim_all = with_reclaim_all < with_rule;
        let protection = match find_rule(&self.config.lock_keys, &group.example_key) {
            _ if !group.key_type.can_be_restored() => Protection::UnsupportedType,
            _ if unprotected == 0 => self.disabling_setting().map_or(Protection::Protected, Protection::DisabledBy),
            _ if group.has_field_locks => Protection::NoKeyOfItsOwn,
            Some(rule) if rule.barge || rule.mode != Mode::On || rule.restores() == RuleReclaim::None => {
                Protection::TurnedOff
            }
            Some(rule) if rule.percent < 100 => Protection::Partial,
            _ if !group.is_fit_for_rule => Protection::NoRuleFits,
            _ if with_reclaim_all >= unprotected => Protection::TooLarge,
            _ if needs_reclaim_all => Protection::NeedsReclaimAll,
            _ => Protection::NeedsRule,
        };
        Verdict { protection, needs_reclaim_all }
    }

    fn disabling_setting(&self) -> Option<&'static str> {
        match self.config {
            config if config.mode != Mode::On => Some("mode is not on"),
            config => (!config.failover.reclaim).then_some("failover.reclaim is false"),
        }
    }
}

impl Protection {
    pub(super) fn needs_rule(self) -> bool {
        matches!(self, Protection::NeedsRule | Protection::NeedsReclaimAll)
    }

    pub(super) fn describe(self) -> String {
        let reason = match self {
            Protection::Protected => return "protected".to_owned(),
            Protection::DisabledBy(setting) => &format!(" while {setting}"),
            Protection::NeedsRule => "",
            Protection::NeedsReclaimAll => ": no expiry",
            Protection::TurnedOff => ": its rule turns that off",
            Protection::Partial => " outside its rule's percent",
            Protection::NoRuleFits => ", and no rule can tell it from data: give its keys a prefix of their own",
            Protection::NoKeyOfItsOwn => ", and no rule can protect a single field: give each lock a key",
            Protection::UnsupportedType => ", and no rule can protect a set or a list: lock with a string",
            Protection::TooLarge => " where it is too large (1 KB in a string) or its script does not declare the key",
        };
        format!("not protected{reason}")
    }
}

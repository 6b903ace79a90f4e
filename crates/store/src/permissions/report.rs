//! What a user was found to lack, and the words in which `lockgate check` and health say so. No I/O.

use super::list::{PERMISSIONS, Permission, Rule};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PermissionReport {
    /// The rules that the ACL denies.
    pub denied: Vec<Rule>,
    /// The rules for commands that the server does not have, so that no grant helps.
    pub absent: Vec<Rule>,
    /// The rules about which the server gave no verdict.
    pub inconclusive: Vec<Rule>,
    /// The rules without which the others cannot be tested. If there are any, more may be missing.
    pub needed_for_test: Vec<Rule>,
}

impl PermissionReport {
    /// Adds what another master has reported.
    pub fn merge(&mut self, other: PermissionReport) {
        let pairs = [
            (&mut self.denied, other.denied),
            (&mut self.absent, other.absent),
            (&mut self.inconclusive, other.inconclusive),
            (&mut self.needed_for_test, other.needed_for_test),
        ];
        for (own, added) in pairs {
            let new: Vec<Rule> = added.into_iter().filter(|rule| !own.contains(rule)).collect();
            own.extend(new);
        }
    }

    /// Names each lack among the permissions that `is_selected` accepts, with its cost. `None` if there is none.
    pub fn describe_lacks(&self, is_selected: impl Fn(&Permission) -> bool) -> Option<String> {
        let mut lacks = Vec::new();
        for permission in PERMISSIONS.iter().filter(|permission| is_selected(permission)) {
            for (found, verb) in
                [(&self.denied, "the URL's user lacks"), (&self.absent, "the server has no command for")]
            {
                let rules = join_rules(permission.rules.iter().filter(|rule| found.contains(rule)));
                lacks.extend((!rules.is_empty()).then(|| format!("{verb} {rules} ({})", permission.cost)));
            }
        }
        (!lacks.is_empty()).then(|| lacks.join("; "))
    }

    /// `None` if the test could run.
    pub fn describe_untested(&self) -> Option<String> {
        let rules = join_rules(&self.needed_for_test);
        (!rules.is_empty()).then(|| format!("the permissions of the URL's user cannot be tested without {rules}"))
    }

    /// `None` if the server gave a verdict on every rule.
    pub fn describe_inconclusive(&self) -> Option<String> {
        let rules = join_rules(&self.inconclusive);
        (!rules.is_empty()).then(|| format!("the server does not say whether the URL's user has {rules}"))
    }

    /// The denied rules of the permissions that `is_selected` accepts.
    pub fn denied_among(&self, is_selected: impl Fn(&Permission) -> bool) -> Vec<Rule> {
        let selected = PERMISSIONS.iter().filter(|permission| is_selected(permission));
        selected.flat_map(|permission| permission.rules).filter(|rule| self.denied.contains(rule)).copied().collect()
    }
}

/// The command that grants `rules` to the URL's `user`. `None` if there are no rules.
pub fn grant_command(user: Option<&str>, rules: &[Rule]) -> Option<String> {
    let distinct = rules.iter().enumerate().filter(|(at, rule)| !rules[..*at].contains(rule)).map(|(_, rule)| rule);
    (!rules.is_empty()).then(|| format!("ACL SETUSER {} {}", user.unwrap_or("default"), join_rules(distinct)))
}

fn join_rules<'a>(rules: impl IntoIterator<Item = &'a Rule>) -> String {
    rules.into_iter().map(|rule| rule.text).collect::<Vec<_>>().join(" ")
}

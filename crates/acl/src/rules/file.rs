//! Parses ACL files, which have one `user name rule…` line per user. The errors of all lines are reported together.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::rule::RuleError;
use super::user::User;
use crate::arguments::{has_whitespace_or_nul, merge_selector_args, trim};
use crate::commands::catalog::Catalog;
use crate::dialect::Dialect;

pub(crate) type UsersByName = BTreeMap<Box<[u8]>, Arc<User>>;

/// Parses an ACL file. Errors use Redis' wording, with `source` as the file name.
pub(crate) fn parse(text: &[u8], source: &str, catalog: &Catalog, dialect: Dialect) -> Result<UsersByName, Vec<u8>> {
    let mut users = UsersByName::new();
    let mut errors = Vec::new();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let location = format!("{source}:{number}");
        let location = location.as_bytes();
        let tokens: Vec<&[u8]> = trim(line, b" \t\r\n").split(|byte| *byte == b' ').collect();
        errors.extend(match tokens[..] {
            [b""] => continue,
            // Redis ignores the rest of the file, which can leave the default user without a password.
            _ if line.contains(&0) => [location, b" has a zero byte (NUL); remove it. "].concat(),
            [b"user", name, ..] if has_whitespace_or_nul(name) => {
                [b"'", location, b": username '", name, b"' contains invalid characters. "].concat()
            }
            [b"user", name, ..] if users.contains_key(name) => {
                [b"WARNING: Duplicate user '", name, format!("' found on line {number}. ").as_bytes()].concat()
            }
            [b"user", name, ref rules @ ..] => {
                let mut user = User::new(name, catalog, dialect);
                let rule_errors = apply_rules(&mut user, rules, location, catalog, dialect);
                // Insert the user even if it has errors, so that a duplicate name is still detected.
                users.insert(name.into(), Arc::new(user));
                rule_errors
            }
            _ => [location, b" should start with user keyword followed by the username. "].concat(),
        });
    }
    if errors.is_empty() {
        return Ok(users);
    }
    errors.extend(b"WARNING: ACL errors detected, no change to the previously active ACL rules was performed");
    Err(errors)
}

/// Applies the rules of the line at `location`. Returns the text of their errors, which is empty if all are valid.
fn apply_rules(user: &mut User, rules: &[&[u8]], location: &[u8], catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
    let Ok(rules) = merge_selector_args(rules, dialect) else {
        return [location, b": Unmatched parenthesis in selector definition."].concat();
    };
    let mut errors = Vec::new();
    let mut has_invalid_rule = false;
    for rule in rules.iter().map(|rule| trim(rule, b"\t\r\n")) {
        let Err(error) = user.apply_rule(rule, catalog, dialect) else { continue };
        let message = format!(": {error}. ");
        if error == RuleError::Unknown {
            // Quoting the rule is safe here: a rule that names an unknown command or category contains no password.
            errors.extend([location, b": Error in applying operation '", rule, b"'", message.as_bytes()].concat());
        } else if !has_invalid_rule {
            // Report only the line's first invalid rule, because it may have caused the later errors.
            errors.extend([location, message.as_bytes()].concat());
            has_invalid_rule = true;
        }
    }
    errors
}

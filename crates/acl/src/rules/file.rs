//! Parses ACL files, which have one `user name rule…` line per user. The errors of all lines are reported together.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::rule::RuleError;
use super::user::User;
use crate::arguments::{has_whitespace_or_nul, merge_selector_args, trim, truncate_at_nul};
use crate::commands::catalog::Catalog;
use crate::dialect::Dialect;

type UsersByName = BTreeMap<Box<[u8]>, Arc<User>>;

pub(crate) fn parse(text: &[u8], name: &str, catalog: &Catalog, dialect: Dialect) -> Result<UsersByName, Vec<u8>> {
    let mut users = UsersByName::new();
    let mut errors = Vec::new();
    for (number, line) in (1..).zip(truncate_at_nul(text).split(|byte| *byte == b'\n')) {
        let line = trim(line, b" \t\r\n");
        if line.is_empty() {
            continue;
        }
        let tokens: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        match parse_user_line(&tokens, &users) {
            Ok((user_name, rules)) => {
                let mut user = User::new(user_name, catalog, dialect);
                let line_errors = apply_rules(&mut user, rules, catalog, dialect);
                line_errors.iter().for_each(|line_error| line_error.append_message(name, number, &mut errors));
                // Insert the user even if it has errors, so that a duplicate name is still detected.
                users.insert(user_name.into(), Arc::new(user));
            }
            Err(line_error) => line_error.append_message(name, number, &mut errors),
        }
    }
    if errors.is_empty() {
        return Ok(users);
    }
    errors
        .extend_from_slice(b"WARNING: ACL errors detected, no change to the previously active ACL rules was performed");
    Err(errors)
}

/// An error in one line of an ACL file.
enum LineError {
    MissingUserKeyword,
    BadName(Vec<u8>),
    Duplicate(Vec<u8>),
    UnclosedSelector,
    /// A rule with an unknown command or category. It contains no secret, so the error message quotes it.
    UnknownCommand(Vec<u8>),
    Rule(RuleError),
}

impl LineError {
    fn append_message(&self, file: &str, number: usize, out: &mut Vec<u8>) {
        let location = format!("{file}:{number}");
        let location = location.as_bytes();
        let number = number.to_string();
        let parts: &[&[u8]] = match self {
            LineError::MissingUserKeyword => &[location, b" should start with user keyword followed by the username. "],
            LineError::BadName(name) => &[b"'", location, b": username '", name, b"' contains invalid characters. "],
            LineError::Duplicate(name) => {
                &[b"WARNING: Duplicate user '", name, b"' found on line ", number.as_bytes(), b". "]
            }
            LineError::UnclosedSelector => &[location, b": Unmatched parenthesis in selector definition."],
            LineError::UnknownCommand(rule) => {
                let message = RuleError::Unknown.to_string();
                return out.extend(
                    [location, b": Error in applying operation '", rule, b"': ", message.as_bytes(), b". "].concat(),
                );
            }
            LineError::Rule(error) => {
                return out.extend([location, b": ", error.to_string().as_bytes(), b". "].concat());
            }
        };
        out.extend(parts.concat());
    }
}

/// Validates a line's `user name` prefix and returns the name and the rules.
fn parse_user_line<'l>(tokens: &'l [&'l [u8]], known: &UsersByName) -> Result<(&'l [u8], &'l [&'l [u8]]), LineError> {
    let [b"user", name, rules @ ..] = tokens else { return Err(LineError::MissingUserKeyword) };
    if has_whitespace_or_nul(name) {
        return Err(LineError::BadName(name.to_vec()));
    }
    if known.contains_key(*name) {
        return Err(LineError::Duplicate(name.to_vec()));
    }
    Ok((name, rules))
}

fn apply_rules(user: &mut User, rules: &[&[u8]], catalog: &Catalog, dialect: Dialect) -> Vec<LineError> {
    let Ok(rules) = merge_selector_args(rules, dialect) else { return vec![LineError::UnclosedSelector] };
    let mut line_errors = Vec::new();
    for rule in rules.iter().map(|rule| trim(rule, b"\t\r\n")) {
        match user.apply(rule, catalog, dialect) {
            Ok(()) => {}
            Err(RuleError::Unknown) => line_errors.push(LineError::UnknownCommand(rule.to_vec())),
            // Report only the first such error, because it may have caused the later ones.
            Err(error) if !line_errors.iter().any(|line_error| matches!(line_error, LineError::Rule(_))) => {
                line_errors.push(LineError::Rule(error));
            }
            Err(_) => {}
        }
    }
    line_errors
}

//! ACL patterns for keys and channels. They are classified once, so that the common `prefix*` form needs only a prefix comparison.

use lockgate_resp::commands::glob;

/// A glob pattern with its precomputed matching strategy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AclPattern {
    text: Box<[u8]>,
    kind: PatternKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PatternKind {
    /// The pattern has no wildcards.
    Literal,
    /// The only wildcard is a trailing `*`.
    Prefix,
    Glob,
}

impl AclPattern {
    pub fn new(text: &[u8]) -> Self {
        let is_literal = |text: &[u8]| !text.iter().any(|byte| b"*?[\\".contains(byte));
        let kind = match text.split_last() {
            Some((b'*', prefix)) if is_literal(prefix) => PatternKind::Prefix,
            _ if is_literal(text) => PatternKind::Literal,
            _ => PatternKind::Glob,
        };
        AclPattern { text: text.into(), kind }
    }

    pub fn text(&self) -> &[u8] {
        &self.text
    }

    pub fn matches(&self, text: &[u8]) -> bool {
        // As in Redis, even `*` does not match an empty string.
        if text.is_empty() {
            return self.text.is_empty();
        }
        match self.kind {
            PatternKind::Literal => *self.text == *text,
            PatternKind::Prefix => text.starts_with(&self.text[..self.text.len() - 1]),
            PatternKind::Glob => glob::matches(&self.text, text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
            #[test]
            fn a_short_cut_changes_no_answer(pattern in "[ab*?\\[\\]\\\\]{0,6}", text in "[ab*?]{0,6}") {
                let pattern = pattern.as_bytes();
    let text = text.as_bytes();
                let expected = if text.is_empty() { pattern.is_empty() } else { glob::matches(pattern, text) };
                prop_assert_eq!(AclPattern::new(pattern).matches(text), expected);
            }
        }
}

//! A precompiled key pattern, which rejects most keys by comparing a few bytes.

use crate::commands::glob;

/// A glob over key names, as Redis' `KEYS` understands it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern(PatternShape);

#[derive(Debug, Clone, PartialEq, Eq)]
enum PatternShape {
    /// `orders`: no wildcards.
    Exactly(Box<[u8]>),
    /// `lock:*`, `*:lock` or `a*b`: exactly one star.
    Around { front: Box<[u8]>, back: Box<[u8]> },
    /// Any other glob, with its literal prefix.
    Glob { front: Box<[u8]>, glob: Box<[u8]> },
}

impl Pattern {
    pub fn new(glob: &[u8]) -> Self {
        let is_special = |byte: &u8| b"*?[\\".contains(byte);
        let Some(first) = glob.iter().position(is_special) else {
            return Pattern(PatternShape::Exactly(glob.into()));
        };
        let (front, rest) = glob.split_at(first);
        Pattern(match rest.split_first() {
            Some((b'*', back)) if !back.iter().any(is_special) => {
                PatternShape::Around { front: front.into(), back: back.into() }
            }
            _ => PatternShape::Glob { front: front.into(), glob: glob.into() },
        })
    }

    /// Whether the pattern matches the whole of `name`.
    pub fn matches(&self, name: &[u8]) -> bool {
        match &self.0 {
            PatternShape::Exactly(literal) => name == &**literal,
            PatternShape::Around { front, back } => {
                name.len() >= front.len() + back.len() && name.starts_with(front) && name.ends_with(back)
            }
            PatternShape::Glob { front, glob } => name.starts_with(front) && glob::matches(glob, name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_pattern_taken_apart_matches_what_its_glob_matches(
            pattern in "[ab*?\\[\\]\\\\^-]{0,8}",
            name in "[ab*\\[\\]\\\\]{0,8}",
        ) {
            let (pattern, name) = (pattern.as_bytes(), name.as_bytes());
            prop_assert_eq!(Pattern::new(pattern).matches(name), glob::matches(pattern, name));
        }
    }

    #[test]
    fn the_usual_patterns_need_no_glob_matcher() {
        for pattern in ["lock:*", "*:lock", "a*b", "*", "orders"] {
            assert!(!matches!(Pattern::new(pattern.as_bytes()).0, PatternShape::Glob { .. }), "{pattern}");
        }
    }
}

//! The names of a family. A *narrow* pattern is the [glob](to_family_glob) of one name, and has the names with that glob. A *wide* pattern has
//! every name whose glob starts with its prefix and ends with its suffix. It is made where narrow ones differ.

use super::family::{is_lock_word, random_id_span, to_family_glob};

/// This many patterns with one prefix make a wide one. It takes more if it crosses a colon or is followed by an ID, because then they may be
/// several families, and the prefix that of a whole application with its data.
const MEMBERS_MIN: usize = 4;
const MEMBERS_OF_BROAD_MIN: usize = 8;
/// A prefix ends at one of a glob's first separators, and a suffix starts at one of its last.
const CUTS_MAX: usize = 8;

/// The part of a wide pattern that can be any text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Middle {
    /// The index of its `*` in the glob.
    pub at: usize,
    pub has_colons: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern {
    pub glob: Vec<u8>,
    pub(super) middle: Option<Middle>,
}

impl Pattern {
    pub fn narrow(glob: Vec<u8>) -> Pattern {
        Pattern { glob, middle: None }
    }

    fn wide(prefix: &[u8], suffix: &[u8], has_colons: bool) -> Option<Pattern> {
        let middle = Some(Middle { at: prefix.len(), has_colons });
        let has_word = |text: &[u8]| text.iter().any(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii());
        (has_word(prefix) || has_word(suffix) || (!prefix.is_empty() && suffix.is_empty()))
            .then(|| Pattern { glob: [prefix, b"*", suffix].concat(), middle })
    }

    /// The pattern of the first lock of a family. A random ID makes it wide at once, because the next such ID may look like a word.
    pub fn of_name(name: &[u8]) -> Pattern {
        let narrow = Pattern::narrow(to_family_glob(name));
        let wide = random_id_span(name).and_then(|span| {
            let rest = to_family_glob(&name[span.end..]);
            Pattern::wide(&to_family_glob(&name[..span.start]), suffixes(&rest).next()?, false)
        });
        wide.filter(|wide| prefixes(&narrow.glob).any(|prefix| prefix == wide.prefix()) && wide.covers(&narrow))
            .unwrap_or(narrow)
    }

    pub fn is_wide(&self) -> bool {
        self.middle.is_some()
    }

    /// The byte with which all its names begin, if that is evident.
    pub fn first_byte(&self) -> Option<u8> {
        self.glob.first().copied().filter(|byte| !matches!(byte, b'*' | b'\\'))
    }

    pub fn prefix(&self) -> &[u8] {
        self.middle.map_or(&self.glob, |middle| &self.glob[..middle.at])
    }

    fn suffix(&self) -> &[u8] {
        self.middle.map_or(&self.glob, |middle| &self.glob[middle.at + 1..])
    }

    pub fn has_name(&self, name: &[u8]) -> bool {
        let literal_len = self.glob.iter().take_while(|byte| !matches!(byte, b'*' | b'\\')).count();
        name.starts_with(&self.glob[..literal_len]) && self.has_glob(&to_family_glob(name))
    }

    #[inline]
    pub(super) fn has_glob(&self, glob: &[u8]) -> bool {
        let Some(Middle { has_colons, .. }) = self.middle else { return *glob == *self.glob };
        let middle = glob.strip_prefix(self.prefix()).and_then(|rest| rest.strip_suffix(self.suffix()));
        middle.is_some_and(|middle| !middle.is_empty() && (has_colons || !middle.contains(&b':')))
    }

    /// Whether it has all the names of `other`.
    pub fn covers(&self, other: &Pattern) -> bool {
        let has_middle = |theirs: Middle| {
            self.middle.is_some_and(|own| own.has_colons || !theirs.has_colons)
                && other.prefix().starts_with(self.prefix())
                && other.suffix().ends_with(self.suffix())
        };
        self.has_glob(&other.glob) && other.middle.is_none_or(has_middle)
    }

    /// The narrowest wide pattern that covers this one and enough of the `others`.
    pub fn widen(&self, others: &[&Pattern]) -> Option<Pattern> {
        let prefixes: Vec<&[u8]> = prefixes(&self.glob).collect();
        prefixes.into_iter().rev().find_map(|prefix| {
            let related: Vec<_> = others.iter().filter(|other| other.glob.starts_with(prefix)).collect();
            let try_middle = |suffix: &[u8], has_colons| {
                let members_min = if has_colons || suffix.contains(&b'*') { MEMBERS_OF_BROAD_MIN } else { MEMBERS_MIN };
                let wide = Pattern::wide(prefix, suffix, has_colons).filter(|wide| wide.covers(self))?;
                (1 + related.iter().filter(|other| wide.covers(other)).count() >= members_min).then_some(wide)
            };
            suffixes(&self.glob).find_map(|suffix| try_middle(suffix, false).or_else(|| try_middle(suffix, true)))
        })
    }
}

#[inline]
fn is_separator(byte: u8) -> bool {
    matches!(byte, b':' | b'/' | b'.' | b'_' | b'-' | b'|' | b'#' | b'@' | b'{' | b'=' | b' ')
}

/// The prefixes that a wide pattern with this glob can have, the shortest first.
#[inline]
pub fn prefixes(glob: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = glob.iter().enumerate().filter(|(_, byte)| is_separator(**byte)).map(|(at, _)| at + 1);
    std::iter::once(0).chain(ends.take(CUTS_MAX)).map(|end| &glob[..end])
}

/// The suffixes, the longest first. A shared ending such as `.com` or `.pdf` is not one, because the next name may have another.
fn suffixes(glob: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_start = |at: &usize| glob[*at] == b':' || (is_separator(glob[*at]) && is_lock_word(&glob[at + 1..]));
    let starts: Vec<usize> = (0..glob.len()).rev().filter(is_start).take(CUTS_MAX).collect();
    starts.into_iter().rev().chain([glob.len()]).map(|start| &glob[start..])
}

//! Makes the `match` of a rule for some locks. It can be pasted into a shell or a configuration file, and matches no data.

use std::collections::HashSet;

use lockgate_core::detect::{java_string, to_family_glob};
use lockgate_core::text::escape;
use lockgate_resp::commands::glob;

/// Shorter IDs of one length are probably numbers that will grow.
const FIXED_ID_BYTES_MIN: usize = 8;

/// The names of the keys that are no locks, each list in order.
#[derive(Default)]
pub(super) struct DataKeys<'a> {
    written: Vec<&'a [u8]>,
    /// Among them can be locks that nobody has taken meanwhile.
    only_read: Vec<&'a [u8]>,
}

impl<'a> DataKeys<'a> {
    pub fn new(mut written: Vec<&'a [u8]>, mut only_read: Vec<&'a [u8]>) -> Self {
        written.sort_unstable();
        only_read.sort_unstable();
        DataKeys { written, only_read }
    }

    /// Whether `pattern`, which is for the keys `locks`, matches data.
    fn is_matched_by(&self, pattern: &str, locks: &[&[u8]]) -> bool {
        let prefix = pattern.split(['*', '?', '[', '\\']).next().unwrap_or_default().as_bytes();
        let matching = |names: &[&'a [u8]]| {
            let from = &names[names.partition_point(|name| *name < prefix)..];
            let related = from.iter().take_while(|name| name.starts_with(prefix));
            related.filter(|name| glob::matches(pattern.as_bytes(), name)).copied().collect::<Vec<_>>()
        };
        if !matching(&self.written).is_empty() {
            return true;
        }
        let globs: HashSet<_> = locks.iter().map(|name| to_family_glob(&without_length(name))).collect();
        // Where names such as email addresses are the IDs, any other name can be a lock too.
        let has_names_as_ids =
            globs.len() > 1 && globs.iter().filter(|glob| !glob.contains(&b'*')).count() * 2 > globs.len();
        let is_other = |name: &&[u8]| !globs.contains(&to_family_glob(&without_length(name)));
        !has_names_as_ids && matching(&self.only_read).iter().any(is_other)
    }
}

/// `name` with fixed bytes in place of the length that Java puts before it.
pub(super) fn without_length(name: &[u8]) -> Vec<u8> {
    java_string(name)
        .map_or_else(|| name.to_vec(), |text| [&name[..name.len() - text.len() - 2], b"\0\0", text].concat())
}

/// The key's name with a `*` for each ID.
pub fn key_to_glob(name: &[u8]) -> String {
    to_text(&to_family_glob(&without_length(name)))
}

/// A `?` stands for each byte that cannot be typed, and `[$]` for a sign with which a file would name a variable.
pub(super) fn to_text(glob: &[u8]) -> String {
    let mut text = String::new();
    for chunk in glob.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character.to_string() {
                _ if character == '$' => text += "[$]",
                plain if escape(&plain) == plain => text += &plain,
                control => text += &"?".repeat(control.len()),
            }
        }
        text += &"?".repeat(chunk.invalid().len());
    }
    text
}

/// The widest form of `pattern` that matches all `locks` and no `data`.
pub(super) fn fit_pattern(pattern: &str, locks: &[&[u8]], data: &DataKeys<'_>) -> Option<String> {
    let fits = |pattern: &String| {
        locks.iter().all(|name| glob::matches(pattern.as_bytes(), name)) && !data.is_matched_by(pattern, locks)
    };
    // A rule without a word would be one for all keys.
    let has_word = pattern.chars().any(|character| !matches!(character, '*' | '?'));
    has_word.then(|| narrower_forms(pattern, locks).into_iter().find(fits)).flatten()
}

fn narrower_forms(pattern: &str, locks: &[&[u8]]) -> Vec<String> {
    let mut pieces = vec![String::new()];
    let mut is_escaped = false;
    for character in pattern.chars() {
        match pieces.last_mut() {
            Some(piece) if is_escaped || character != '*' => piece.push(character),
            _ => pieces.push(String::new()),
        }
        is_escaped = !is_escaped && character == '\\';
    }
    let has_hex_ids = |name: &&[u8]| {
        let letters = |text: &[u8]| text.iter().filter(|byte| byte.is_ascii_alphabetic()).count();
        letters(&without_length(name)) > letters(pattern.as_bytes())
    };
    let class = if locks.iter().any(has_hex_ids) { "[0-9a-fA-F]" } else { "[0-9]" };
    // `job*` is meant for `job17`, and not for `jobs`.
    let after_words = pieces.iter().enumerate().fold(String::new(), |text, (at, piece)| match at {
        0 => piece.clone(),
        _ if text.ends_with(char::is_alphabetic) => format!("{text}[0-9]*{piece}"),
        _ => format!("{text}*{piece}"),
    });
    let mut forms = vec![after_words, pattern.to_owned()];
    forms.extend([format!("{class}*"), format!("*{class}")].map(|id| pieces.join(&id)));
    let id_bytes = locks.first().map_or(0, |name| (name.len() + 1).saturating_sub(pattern.len()));
    forms.extend((id_bytes >= FIXED_ID_BYTES_MIN).then(|| pieces.join(&"?".repeat(id_bytes))));
    forms
}

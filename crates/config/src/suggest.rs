//! "Did you mean" suggestions for misspelt names.

/// The entry of `known` that is closest to `word`, if it is close enough to be a typo. A swap of adjacent characters is one edit.
pub(super) fn closest_spelling<'a>(word: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // Such a long word cannot be a typo of a known name, and computing its edit distance would be expensive.
    if word.len() > 64 {
        return None;
    }
    let max_distance = (word.chars().count() / 3).clamp(1, 3);
    known
        .map(|candidate| (strsim::osa_distance(word, candidate), candidate))
        .filter(|(distance, _)| *distance <= max_distance)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_get_a_suggestion_and_unrelated_words_do_not() {
        let known = ["listen", "links.shared", "max_ttl", "max_wait"];
        assert_eq!(closest_spelling("lisen", known.into_iter()), Some("listen"));
        assert_eq!(closest_spelling("links_shared", known.into_iter()), Some("links.shared"));
        assert_eq!(closest_spelling("maxttl", known.into_iter()), Some("max_ttl"));
        assert_eq!(closest_spelling("lisetn", known.into_iter()), Some("listen"));
        assert_eq!(closest_spelling("colour", known.into_iter()), None);
    }
}

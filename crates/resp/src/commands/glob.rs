//! Redis glob patterns: `*`, `?`, `[a-z]`, `[^…]`, and `\` to escape a character.

/// Whether `pattern` matches all of `text`. Runs in O(pattern length × text length).
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    matches_with_case_fold(pattern, text, |byte| byte)
}

/// Like [`matches()`], but ignores ASCII case.
pub(crate) fn matches_ignore_case(pattern: &[u8], text: &[u8]) -> bool {
    matches_with_case_fold(pattern, text, |byte| byte.to_ascii_lowercase())
}

fn matches_with_case_fold(pattern: &[u8], text: &[u8], fold: fn(u8) -> u8) -> bool {
    let (mut p, mut t) = (0, 0);
    // Backtracking point: on a mismatch, resume after the last `*` and let it consume one more byte.
    let mut star: Option<(usize, usize)> = None;
    loop {
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            star = Some((p, t));
            continue;
        }
        match (p < pattern.len(), text.get(t)) {
            (false, None) => return true,
            (true, Some(&byte)) => {
                if let Some(next) = match_glob_element(pattern, p, byte, fold) {
                    (p, t) = (next, t + 1);
                    continue;
                }
            }
            _ => {}
        }
        match star {
            Some((after, taken)) if taken < text.len() => {
                star = Some((after, taken + 1));
                (p, t) = (after, taken + 1);
            }
            _ => return false,
        }
    }
}

/// Matches the pattern element at `p` against `byte`. On a match, returns the index of the next element.
fn match_glob_element(pattern: &[u8], p: usize, byte: u8, fold: fn(u8) -> u8) -> Option<usize> {
    let byte = fold(byte);
    match pattern[p] {
        b'?' => Some(p + 1),
        b'[' => match_char_class(pattern, p + 1, byte, fold),
        b'\\' if p + 1 < pattern.len() => (fold(pattern[p + 1]) == byte).then_some(p + 2),
        literal => (fold(literal) == byte).then_some(p + 1),
    }
}

/// Matches a `[…]` class, with `p` just after the `[`. As in Redis, an unclosed class ends at the end of the pattern.
fn match_char_class(pattern: &[u8], mut p: usize, byte: u8, fold: fn(u8) -> u8) -> Option<usize> {
    let is_negated = pattern.get(p) == Some(&b'^');
    p += usize::from(is_negated);
    let mut is_in_class = false;
    loop {
        match (pattern.get(p), pattern.get(p + 1), pattern.get(p + 2)) {
            (None, ..) => break,
            (Some(b']'), ..) => {
                p += 1;
                break;
            }
            (Some(b'\\'), Some(literal), _) => {
                is_in_class |= fold(*literal) == byte;
                p += 2;
            }
            (Some(from), Some(b'-'), Some(to)) => {
                let (from, to) = (fold(*from), fold(*to));
                is_in_class |= (from.min(to)..=from.max(to)).contains(&byte);
                p += 3;
            }
            (Some(literal), ..) => {
                is_in_class |= fold(*literal) == byte;
                p += 1;
            }
        }
    }
    (is_in_class != is_negated).then_some(p)
}

#[cfg(test)]
mod tests {
    use super::{matches, matches_ignore_case};

    #[test]
    fn patterns_match_as_in_redis() {
        let name = b"lock.acquire";
        for pattern in
            ["*", "LOCK.*", "lock.acquire", "l*e", "*.*", "lock?a[a-c]quire", "lock.[^b]*", "lock\\.acquire", "**e"]
        {
            assert!(matches_ignore_case(pattern.as_bytes(), name), "{pattern}");
        }
        for pattern in ["", "lock", "l*x", "lock.acquire?", "[^l]*", "lock.[b-z]*", "*q", "lock.acquire\\"] {
            assert!(!matches_ignore_case(pattern.as_bytes(), name), "{pattern}");
        }
        assert!(matches_ignore_case(b"*", b"") && matches_ignore_case(b"", b""));
    }
    #[test]
    fn key_matching_is_case_sensitive() {
        assert!(matches(b"lock:*", b"lock:\x00\xff") && matches(b"a[d-b]e", b"ace"));
        assert!(!matches(b"lock:*", b"LOCK:a") && !matches(b"a[b-d]e", b"aCe"));
    }
}

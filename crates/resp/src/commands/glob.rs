//! Redis glob patterns: `*`, `?`, `[a-z]`, `[^…]`, and `\` to escape a character.

use super::lock_permissions::ANY_KEY;

/// Whether `pattern` matches all of `text`. Runs in O(pattern length × text length).
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    matches_with_case_fold(pattern, text, |byte| byte)
}

/// Like [`matches()`], but ignores ASCII case.
pub(crate) fn matches_ignore_case(pattern: &[u8], text: &[u8]) -> bool {
    matches_with_case_fold(pattern, text, |byte| byte.to_ascii_lowercase())
}

fn matches_with_case_fold(pattern: &[u8], text: &[u8], fold: fn(u8) -> u8) -> bool {
    let match_element = |p: usize, byte: u8| {
        let byte = fold(byte);
        let mut is_listed = false;
        let (is_negated, next) = parse_element(pattern, p, |from, to| {
            let from = fold(from);
            let to = fold(to);
            is_listed |= (from.min(to)..=from.max(to)).contains(&byte);
        });
        (is_listed != is_negated).then_some(next)
    };
    match_elements(pattern.len(), |p| pattern[p] == b'*', match_element, text)
}

/// A pattern for matching many texts. The time for each depends only on the text's length, however long the pattern is.
#[derive(Debug, Clone)]
pub struct CompiledGlob {
    /// The bytes that each element matches, one bit each. `None` is a run of stars.
    elements: Vec<Option<[u64; 4]>>,
}

impl CompiledGlob {
    pub fn new(pattern: &[u8]) -> Self {
        let mut elements = Vec::new();
        let mut p = 0;
        while p < pattern.len() {
            if pattern[p] == b'*' {
                elements.pop_if(|last: &mut Option<_>| last.is_none());
                elements.push(None);
                p += 1;
                continue;
            }
            let mut listed = [0u64; 4];
            let (is_negated, next) = parse_element(pattern, p, |from, to| {
                (from.min(to)..=from.max(to)).for_each(|byte| listed[usize::from(byte / 64)] |= 1 << (byte % 64));
            });
            elements.push(Some(if is_negated { listed.map(|bits| !bits) } else { listed }));
            p = next;
        }
        CompiledGlob { elements }
    }

    pub fn matches(&self, text: &[u8]) -> bool {
        let match_element =
            |p: usize, byte: u8| (self.elements[p]?[usize::from(byte / 64)] >> (byte % 64) & 1 == 1).then_some(p + 1);
        // At most every other element is a star, and each of the rest needs a byte.
        self.elements.len() / 2 <= text.len()
            && match_elements(self.elements.len(), |p| self.elements[p].is_none(), match_element, text)
    }

    /// Whether this pattern matches every text that `other` does. It may say `false` for equal sets that are spelled differently, such
    /// as `?*` and `*?`.
    pub fn covers(&self, other: &CompiledGlob) -> bool {
        let cover_element = |p: usize, element: Option<[u64; 4]>| {
            self.elements[p]?.iter().zip(element?).all(|(own, bits)| bits & !own == 0).then_some(p + 1)
        };
        match_elements(self.elements.len(), |p| self.elements[p].is_none(), cover_element, &other.elements)
    }

    /// Texts that stand for all matches, for a party that can only be asked about single names. Each wildcard is replaced by what no
    /// other pattern spells out, and each `*` also by nothing. A class is replaced by each of its members, and counts as `?` once that
    /// would give too many texts.
    pub fn examples(&self) -> Vec<Vec<u8>> {
        const SPELLINGS_MAX: usize = 64;
        let spell = |star: &[u8], any_byte: u8| {
            self.elements.iter().fold(vec![Vec::new()], |texts: Vec<Vec<u8>>, element| {
                let Some(bits) = element else { return texts.iter().map(|text| [text, star].concat()).collect() };
                let is_member = |byte: &u8| bits[usize::from(byte / 64)] >> (byte % 64) & 1 == 1;
                let mut bytes: Vec<u8> = (0..=u8::MAX).filter(is_member).collect();
                if bytes.is_empty() || texts.len() * bytes.len() > SPELLINGS_MAX {
                    bytes = vec![any_byte];
                }
                texts.iter().flat_map(|text| bytes.iter().map(move |byte| [&text[..], &[*byte]].concat())).collect()
            })
        };
        let mut examples = [spell(ANY_KEY.as_bytes(), 1), spell(b"", u8::MAX)].concat();
        examples.retain(|example| !example.is_empty());
        examples.dedup();
        examples
    }
}

/// `match_element` matches the element at an index below `len` against an item of `text`, and returns the index of the next element.
fn match_elements<T: Copy>(
    len: usize,
    is_star: impl Fn(usize) -> bool,
    match_element: impl Fn(usize, T) -> Option<usize>,
    text: &[T],
) -> bool {
    let mut p = 0;
    let mut t = 0;
    // Backtracking point: on a mismatch, resume after the last `*` and let it consume one more byte.
    let mut star: Option<(usize, usize)> = None;
    loop {
        if p < len && is_star(p) {
            p += 1;
            star = Some((p, t));
            continue;
        }
        match (p < len, text.get(t)) {
            (false, None) => return true,
            (true, Some(&byte)) => {
                if let Some(next) = match_element(p, byte) {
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

/// Passes the ends of each range of bytes that the element at `p` lists to `visit`. Returns whether the element matches all other bytes
/// instead, and the index of the next element.
#[inline]
fn parse_element(pattern: &[u8], p: usize, mut visit: impl FnMut(u8, u8)) -> (bool, usize) {
    let literal_at = match pattern[p] {
        b'?' => return (true, p + 1),
        b'[' => return parse_class(pattern, p + 1, visit),
        b'\\' if p + 1 < pattern.len() => p + 1,
        _ => p,
    };
    visit(pattern[literal_at], pattern[literal_at]);
    (false, literal_at + 1)
}

/// A `[…]` class, with `p` just after the `[`. As in Redis, an unclosed class ends at the end of the pattern.
fn parse_class(pattern: &[u8], mut p: usize, mut visit: impl FnMut(u8, u8)) -> (bool, usize) {
    let is_negated = pattern.get(p) == Some(&b'^');
    p += usize::from(is_negated);
    loop {
        let (from, to, len) = match pattern[p..] {
            [] => return (is_negated, p),
            [b']', ..] => return (is_negated, p + 1),
            [b'\\', literal, ..] => (literal, literal, 2),
            [from, b'-', to, ..] => (from, to, 3),
            [literal, ..] => (literal, literal, 1),
        };
        visit(from, to);
        p += len;
    }
}

#[cfg(test)]
mod tests {
    use super::{CompiledGlob, matches, matches_ignore_case};

    #[test]
    fn a_compiled_pattern_matches_the_same_texts() {
        let words = |letters: &'static [u8], len: u32| {
            let word = move |len, number: usize| {
                Vec::from_iter((0..len).map(|at| letters[number / letters.len().pow(at) % letters.len()]))
            };
            (0..=len).flat_map(move |len| (0..letters.len().pow(len)).map(move |number| word(len, number)))
        };
        let texts = Vec::from_iter(words(b"a]\xff", 2));
        for pattern in words(b"a*?[]^-\\", 5) {
            let compiled = CompiledGlob::new(&pattern);
            assert!(texts.iter().all(|text| compiled.matches(text) == matches(&pattern, text)), "{pattern:?}");
        }
    }

    #[test]
    fn a_pattern_covers_only_those_that_match_no_more() {
        for (outer, inner, is_covered) in [
            ("orders:*", "orders:*", true),
            ("orders:*", "orders:eu:*:[0-9]?", true),
            ("orders:*", "order[s]\\:1", true),
            ("*:orders:*", "eu*:orders:7", true),
            ("t[12]:*", "t[12]:*", true),
            ("orders:*", "*", false),
            ("orders:*", "orders*", false),
            ("orders:*", "order?:*", false),
            ("orders:*", "[ob]rders:*", false),
            ("orders:?", "orders:*", false),
            ("orders:??*", "orders:?*", false),
            ("?", "*", false),
            ("team[13]:*", "team[1-3]:*", false),
        ] {
            let [outer_glob, inner_glob] = [outer, inner].map(|pattern| CompiledGlob::new(pattern.as_bytes()));
            assert_eq!(outer_glob.covers(&inner_glob), is_covered, "{outer} and {inner}");
            let examples = inner_glob.examples();
            assert!(examples.iter().all(|example| inner_glob.matches(example)), "{inner}");
            assert_eq!(examples.iter().all(|example| outer_glob.matches(example)), is_covered, "{outer} and {inner}");
        }
    }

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

//! Finds a rule that covers another rule, that is, matches all its keys and users, without comparing each pair of rules.

use std::collections::HashMap;

use crate::RuleConfig;

const ROOT: usize = 0;

/// A trie of the rules' patterns. A search visits only the nodes whose tokens cover a start of the pattern, however many rules there are.
pub(super) struct RuleIndex<'a> {
    rules: &'a [RuleConfig],
    /// The child of a node for a token. A node is a number, and is `ROOT` or a value of this map.
    children: HashMap<(usize, GlobToken<'a>), usize>,
    rules_by_node: HashMap<usize, RulesOfPattern<'a>>,
}

/// The positions of the rules that share a pattern, in the order of insertion.
#[derive(Default)]
struct RulesOfPattern<'a> {
    first_for_all_users: Option<usize>,
    by_user: HashMap<&'a str, Vec<usize>>,
}

impl<'a> RuleIndex<'a> {
    /// An index that has none of `rules` yet.
    pub fn new(rules: &'a [RuleConfig]) -> Self {
        RuleIndex { rules, children: HashMap::new(), rules_by_node: HashMap::new() }
    }

    pub fn insert(&mut self, position: usize) {
        let rule = &self.rules[position];
        let mut node = ROOT;
        for token in tokenize_glob(rule.pattern.as_bytes()) {
            let unused = self.children.len() + 1;
            node = *self.children.entry((node, token)).or_insert(unused);
        }
        let same = self.rules_by_node.entry(node).or_default();
        if rule.users.is_empty() {
            same.first_for_all_users.get_or_insert(position);
        }
        for user in &rule.users {
            same.by_user.entry(user).or_default().push(position);
        }
    }

    /// The position of an inserted rule that matches all keys and users of `rule`. Finds none in cases that are hard to decide.
    pub fn find_covering(&self, rule: &'a RuleConfig) -> Option<usize> {
        let nodes = self.covering_nodes(&rule.pattern);
        let candidates = nodes.iter().filter_map(|node| self.rules_by_node.get(node));
        candidates.filter_map(|same| same.first_for_all_users.or_else(|| self.find_for_users(same, &rule.users))).min()
    }

    fn find_for_users(&self, same: &RulesOfPattern<'_>, users: &[String]) -> Option<usize> {
        let rules_of = |user: &String| same.by_user.get(user.as_str()).map_or(&[][..], Vec::as_slice);
        let fewest = users.iter().map(rules_of).min_by_key(|positions| positions.len())?;
        fewest.iter().copied().find(|position| users.iter().all(|user| self.rules[*position].users.contains(user)))
    }

    /// The nodes whose patterns match everything that `pattern` matches.
    fn covering_nodes(&self, pattern: &'a str) -> Vec<usize> {
        let child = |node: usize, token| self.children.get(&(node, token)).copied();
        // A node that ends in `*` covers any further token, so it stays in `after_star`. The nodes in `exact` cover exactly the tokens read
        // so far.
        let mut after_star: Vec<usize> = child(ROOT, GlobToken::Star).into_iter().collect();
        let mut exact = vec![ROOT];
        for token in tokenize_glob(pattern.as_bytes()) {
            let covering: &[GlobToken<'_>] = match token {
                GlobToken::Star => &[],
                GlobToken::AnyByte => &[GlobToken::AnyByte],
                _ => &[token, GlobToken::AnyByte],
            };
            let parents = exact.iter().chain(&after_star);
            exact = parents.flat_map(|node| covering.iter().filter_map(|token| child(*node, *token))).collect();
            after_star.extend(exact.iter().filter_map(|node| child(*node, GlobToken::Star)));
            after_star.sort_unstable();
            after_star.dedup();
        }
        [exact, after_star].concat()
    }
}

/// One element of a glob pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum GlobToken<'a> {
    /// `*`: any sequence of bytes.
    Star,
    /// `?`: any single byte.
    AnyByte,
    Byte(u8),
    /// `[…]`: a character class, unparsed.
    Class(&'a [u8]),
}

fn tokenize_glob(glob: &[u8]) -> Vec<GlobToken<'_>> {
    let mut tokens = Vec::new();
    let mut rest = glob;
    while let Some((first, tail)) = rest.split_first() {
        let (token, after) = match (first, tail) {
            (b'*', _) => (GlobToken::Star, tail),
            (b'?', _) => (GlobToken::AnyByte, tail),
            (b'\\', [escaped, after @ ..]) => (GlobToken::Byte(*escaped), after),
            (b'[', _) => {
                let end = tail.iter().position(|byte| *byte == b']').map_or(tail.len(), |at| at + 1);
                (GlobToken::Class(&tail[..end]), &tail[end..])
            }
            (byte, _) => (GlobToken::Byte(*byte), tail),
        };
        if token != GlobToken::Star || tokens.last() != Some(&GlobToken::Star) {
            tokens.push(token);
        }
        rest = after;
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::commands::glob;
    use proptest::prelude::*;

    fn covers_all(outer: &str, inner: &str) -> bool {
        let rules = [outer, inner].map(RuleConfig::for_pattern);
        let mut index = RuleIndex::new(&rules);
        index.insert(0);
        index.find_covering(&rules[1]).is_some()
    }

    #[test]
    fn a_wider_glob_covers_a_narrower_one() {
        for (outer, inner) in
            [("*", "lock:*"), ("lock:*", "lock:orders:*"), ("a*c", "ab*bc"), ("a?c", "abc"), ("[ab]", "[ab]"), ("", "")]
        {
            assert!(covers_all(outer, inner), "{outer} {inner}");
        }
        for (outer, inner) in
            [("lock:*", "*"), ("lock:*", "*:lock"), ("a?c", "a*c"), ("a", "b"), ("a*", ""), ("?", "*")]
        {
            assert!(!covers_all(outer, inner), "{outer} {inner}");
        }
    }

    proptest! {
        #[test]
        fn an_index_finds_the_first_rule_that_covers_alone(globs in proptest::collection::vec("[ab*?]{0,4}", 12)) {
            let rules: Vec<_> = globs.iter().map(|glob| RuleConfig::for_pattern(glob)).collect();
            let mut index = RuleIndex::new(&rules);
            for (position, rule) in rules.iter().enumerate() {
                let first = globs[..position].iter().position(|outer| covers_all(outer, &rule.pattern));
                prop_assert_eq!(index.find_covering(rule), first);
                index.insert(position);
            }
        }

        #[test]
        fn a_covering_glob_matches_everything_that_the_covered_one_does(
            outer in "[ab*?]{0,5}",
            inner in "[ab*?]{0,5}",
            names in proptest::collection::vec("[abc]{0,6}", 40),
        ) {
            if covers_all(&outer, &inner) {
                for name in names {
                    let matches = |glob: &str| glob::matches(glob.as_bytes(), name.as_bytes());
                    prop_assert!(!matches(&inner) || matches(&outer), "{outer} {inner} {name}");
                }
            }
        }
    }
}

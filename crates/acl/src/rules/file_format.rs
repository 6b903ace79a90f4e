//! Accepts ACL file formatting that Redis rejects: comments, aligned columns and byte-order marks. The normalized text is then parsed as
//! Redis would parse it.

use lockgate_core::text::{convert_cr_line_endings, strip_bom};

const PASSWORD_HASH_HEX_LEN: usize = 64;

/// Converts `text` to Redis' ACL syntax, preserving line numbers. A line that Redis accepts keeps its meaning.
pub fn normalize_acl_file(text: &[u8]) -> Vec<u8> {
    let text = convert_cr_line_endings(text.to_vec());
    let lines = text.split(|byte| *byte == b'\n').map(|line| normalize_rule_spacing(split_comment(line).0));
    lines.collect::<Vec<_>>().join(&b'\n')
}

/// Builds the file for `ACL SAVE` from the `saved` users, keeping the comments of the `previous` file. Each user's line is replaced in
/// place, deleted users are removed, and new users are appended.
pub fn merge_acl_comments(previous: &[u8], saved: &[u8]) -> Vec<u8> {
    let previous = convert_cr_line_endings(previous.to_vec());
    let lines: Vec<_> = previous.trim_ascii_end().split(|byte| *byte == b'\n').map(split_comment).collect();
    if lines.iter().all(|(_, comment)| comment.is_empty()) {
        return saved.to_vec();
    }
    let mut unplaced: Vec<&[u8]> = saved.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).collect();
    let mut out = Vec::new();
    for (rules, comment) in lines {
        if !rules.is_empty() {
            let rules = normalize_rule_spacing(rules);
            let Some(at) = unplaced.iter().position(|line| user_name(line) == user_name(&rules)) else { continue };
            out.extend(unplaced.remove(at));
            out.extend((!comment.is_empty()).then_some(b' '));
        }
        out.extend(comment);
        out.push(b'\n');
    }
    out.extend(unplaced.iter().flat_map(|line| line.iter().chain(b"\n")));
    out
}

fn user_name(line: &[u8]) -> Option<&[u8]> {
    line.split(|byte| *byte == b' ').nth(1)
}

fn is_blank(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

fn trim(text: &[u8]) -> &[u8] {
    crate::arguments::trim(text, b" \t\r")
}

/// Splits a line into rules and comment. A trailing comment needs a space after its `#`, because `#<hash>` is a password rule. A misplaced
/// password hash is never taken for a comment, so it causes an error instead of being dropped silently.
fn split_comment(line: &[u8]) -> (&[u8], &[u8]) {
    let line = trim(strip_bom(line));
    let is_hash = |token: &[u8]| token.len() == PASSWORD_HASH_HEX_LEN && token.iter().all(u8::is_ascii_hexdigit);
    let starts_with_hash = |text: &[u8]| text.split(is_blank).next().is_some_and(is_hash);
    if let Some(comment) = line.strip_prefix(b"#") {
        return if starts_with_hash(comment) { (line, b"") } else { (b"", line) };
    }
    let starts_comment = |at: &usize| {
        let before = &line[..*at];
        let after = &line[at + 1..];
        line[*at] == b'#'
            && before.last().is_some_and(is_blank)
            && after.first().is_none_or(|next| is_blank(next) || *next == b'#')
            // A `#` right after `user` is a user name, not a comment.
            && trim(before).iter().any(is_blank)
            && !starts_with_hash(trim(after))
    };
    (0..line.len()).find(starts_comment).map_or((line, b""), |at| (trim(&line[..at]), &line[at..]))
}

/// Separates the line's tokens with single spaces. A line that Redis already accepts stays unchanged, because a password may contain a tab.
fn normalize_rule_spacing(line: &[u8]) -> Vec<u8> {
    let tokens: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let is_redis_syntax = match &tokens[..] {
        // `ACL SAVE` writes a user with an empty name this way.
        [b"user", b"", b"on" | b"off", ..] => true,
        [b"user", name, rules @ ..] if !name.is_empty() && !name.contains(&b'\t') => {
            rules.iter().map(|rule| trim(rule)).all(|rule| matches!(rule, [b'>' | b'<', ..]) || !rule.contains(&b'\t'))
        }
        _ => false,
    };
    // Text that is copied from a web page has non-breaking spaces.
    let spaced = str::from_utf8(line).map_or_else(|_| line.to_vec(), |text| text.replace('\u{a0}', " ").into_bytes());
    let mut tokens: Vec<&[u8]> = spaced.split(is_blank).filter(|token| !token.is_empty()).collect();
    match &mut tokens[..] {
        // If the name is missing, do not let a `>password` rule become the user name, because names are not secret.
        [keyword, name, ..] if !is_redis_syntax && keyword.eq_ignore_ascii_case(b"user") && name[0] != b'>' => {
            *keyword = b"user";
            tokens.join(&b' ')
        }
        _ => line.to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(text: &str) -> String {
        String::from_utf8(normalize_acl_file(text.as_bytes())).unwrap()
    }

    #[test]
    fn comments_and_columns_are_removed_and_line_numbers_kept() {
        let text =
            "# roles\r\n  #user old on\r\n\u{feff}USER\tapp\ton\t>a#b\t~*   # the shop\r\nuser\u{a0}  ops  on ## x\r\n";
        assert_eq!(normalized(text), "\n\nuser app on >a#b ~*\nuser ops on\n");
    }

    #[test]
    fn hashes_and_valid_redis_lines_are_unchanged() {
        let hash = "ab".repeat(32);
        for line in [
            format!("user a on #{hash} -@dangerous"),
            format!("user a on # {hash} -@dangerous"),
            format!("#{hash} -@dangerous"),
            "user a on #abc -@dangerous".to_owned(),
            "user a on >with\ttab  ~#".to_owned(),
            "user # on".to_owned(),
            "user  on nopass".to_owned(),
        ] {
            assert_eq!(normalized(&line), line);
        }
    }

    #[test]
    fn saving_keeps_comments_and_order() {
        let previous = b"# roles\r\n\r\nuser b on >pw # shop\r\nuser gone on # old\r\n# staff\r\nuser\ta\ton\r\n";
        let saved = b"user a off\nuser b on #12\nuser c on\n";
        let merged = "# roles\n\nuser b on #12 # shop\n# staff\nuser a off\nuser c on\n";
        assert_eq!(String::from_utf8(merge_acl_comments(previous, saved)).unwrap(), merged);
        assert_eq!(merge_acl_comments(b"user b on\n\nuser a on\n", saved), saved);
    }
}

//! Finds a lock's owner in a JSON value, whose other parts may be credentials.

use serde_json::Value;

/// A longer owner is shown as its digest.
const OWNER_BYTES_MAX: usize = 1024;

/// Whether `text` is a JSON pointer (RFC 6901) to a part of a document.
pub fn is_json_pointer(text: &str) -> bool {
    text.starts_with('/') && text.split('~').skip(1).all(|escaped| escaped.starts_with(['0', '1']))
}

/// What `pointer` finds in `value`, or else a digest of the value. Null and the empty string name nobody, so they count as not found.
pub fn owner_at(pointer: &str, value: &[u8]) -> Vec<u8> {
    let mut document = serde_json::from_slice::<Value>(value).unwrap_or_default();
    let owner = match document.pointer_mut(pointer).map(Value::take) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text,
        Some(other) => other.to_string(),
    };
    match owner.len() {
        0 => digest(value),
        1..=OWNER_BYTES_MAX => owner.into_bytes(),
        _ => digest(owner.as_bytes()),
    }
}

fn digest(bytes: &[u8]) -> Vec<u8> {
    format!("sha1:{}", sha1_smol::Sha1::from(bytes).digest()).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pointer_finds_strings_numbers_and_elements() {
        let value = br#"{"Pull": {"URL": "https:\/\/example.com/1", "Num": 7}, "a/b": ["x", "y"]}"#;
        assert_eq!(owner_at("/Pull/URL", value), b"https://example.com/1");
        assert_eq!(owner_at("/Pull/Num", value), b"7");
        assert_eq!(owner_at("/a~1b/1", value), b"y");
    }

    #[test]
    fn a_value_without_an_owner_gets_a_digest_of_its_own() {
        let values: [&[u8]; 6] =
            [br#"{"o": "", "n": 1}"#, br#"{"o": "", "n": 2}"#, br#"{"o": null}"#, b"{}", b"\xFF", b""];
        let owners = values.map(|value| owner_at("/o", value));
        assert_eq!(owners[5], b"sha1:da39a3ee5e6b4b0d3255bfef95601890afd80709");
        assert!(owners.iter().all(|owner| owner.starts_with(b"sha1:")));
        assert_eq!(std::collections::BTreeSet::from(owners).len(), values.len());
    }

    #[test]
    fn a_long_owner_does_not_depend_on_the_rest_of_the_value() {
        let owner = |rest| owner_at("/o", format!(r#"{{"o": "{}", "n": {rest}}}"#, "x".repeat(2000)).as_bytes());
        assert_eq!(owner(1), owner(2));
        assert_eq!(owner(1).len(), 45);
    }

    #[test]
    fn pointers_are_checked() {
        assert!(["/", "/Pull/URL", "/a~0b~1"].into_iter().all(is_json_pointer));
        assert!(!["", "Pull.URL", "$.Pull", "/a~", "/a~2"].into_iter().any(is_json_pointer));
    }
}

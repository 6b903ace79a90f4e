//! Where Valkey 9.1.0 differs from 9.1.2, which Lockgate follows. conda-forge has only the former. Any other release is compared exactly.

use lockgate_testkit::{Reply, Wire};

/// Words that only 9.1.0 puts into a listing.
const EXTRA_WORDS: [&str; 3] = ["alldbs", "sanitize-payload", "skip-sanitize-payload"];

pub fn is_behind(wire: &mut Wire) -> bool {
    wire.run("INFO server").text().lines().any(|line| line == "valkey_version:9.1.0")
}

/// Removes the extra words from a line of `ACL LIST`.
pub fn without_extra_words(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').filter(|word| !EXTRA_WORDS.contains(word)).collect();
    words.join(" ")
}

/// Removes the extra words from a reply to `ACL LIST` or `ACL GETUSER`.
pub fn normalize(reply: &Reply) -> Reply {
    let is_extra = |item: &Reply| EXTRA_WORDS.iter().any(|word| *item == Reply::bulk(word));
    let flags = |items: &[Reply]| items.iter().filter(|item| !is_extra(item)).cloned().collect();
    match reply {
        Reply::Bulk(line) if line.starts_with(b"user ") => Reply::bulk(without_extra_words(&reply.text())),
        Reply::Set(items) => Reply::Set(flags(items)),
        // The flags of a user begin with its state.
        Reply::Array(items) if ["on", "off"].iter().any(|state| items.first() == Some(&Reply::bulk(state))) => {
            Reply::Array(flags(items))
        }
        Reply::Array(items) => Reply::Array(items.iter().map(normalize).collect()),
        Reply::Map(fields) => Reply::Map(fields.iter().map(|(name, value)| (name.clone(), normalize(value))).collect()),
        other => other.clone(),
    }
}

/// Whether 9.1.0 fails to check the selected database for this command.
pub fn skips_selected_database(args: &[&[u8]]) -> bool {
    [&b"copy"[..], b"move"].iter().any(|name| args[0].eq_ignore_ascii_case(name))
}

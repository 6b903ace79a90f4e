//! The entries of the newer commands in the reply to `COMMAND`.

use crate::reply::{Reply, frame_len};

/// Returns the server's `reply` with the newer entries in place of its own.
pub(super) fn extend(reply: &[u8]) -> Vec<u8> {
    let mut entries: Vec<Vec<u8>> = newer_entries().iter().map(|entry| entry.encode().into_bytes()).collect();
    let name_of = |entry: &[u8]| Reply::parse(entry).items()[0].text();
    let replaced: Vec<String> = entries.iter().map(|entry| name_of(entry)).collect();
    let mut rest = &reply[reply.iter().position(|byte| *byte == b'\n').unwrap() + 1..];
    while let Some(len) = frame_len(rest) {
        if !replaced.contains(&name_of(&rest[..len])) {
            entries.push(rest[..len].to_vec());
        }
        rest = &rest[len..];
    }
    [format!("*{}\r\n", entries.len()).into_bytes(), entries.concat()].concat()
}

/// Lists are separated by spaces.
#[derive(Default)]
struct Entry {
    name: &'static str,
    arity: i64,
    flags: &'static str,
    key_range: [i64; 3],
    categories: &'static str,
    tips: &'static str,
    key_spec: Option<String>,
    subcommands: Vec<Entry>,
}

impl Entry {
    fn new(name: &'static str, arity: i64, flags: &'static str, categories: &'static str) -> Entry {
        Entry { name, arity, flags, categories, ..Entry::default() }
    }

    fn encode(&self) -> String {
        let [first, last, step] = self.key_range.map(integer);
        array([
            bulk(self.name),
            integer(self.arity),
            words(self.flags),
            first,
            last,
            step,
            words(self.categories),
            words(self.tips),
            array(self.key_spec.clone()),
            array(self.subcommands.iter().map(Entry::encode)),
        ])
    }
}

fn newer_entries() -> Vec<Entry> {
    const ALL_SHARDS: &str = "request_policy:all_shards";
    let unknown = || search("unknown", Vec::new());
    let index = |at| search("index", vec![("index", integer(at))]);
    let range = |last, limit| {
        search("range", vec![("lastkey", integer(last)), ("keystep", integer(1)), ("limit", integer(limit))])
    };
    let streams = search("keyword", vec![("keyword", bulk("STREAMS")), ("startfrom", integer(4))]);
    let himport = vec![
        Entry { tips: ALL_SHARDS, ..Entry::new("himport|prepare", -4, "denyoom", "@hash @slow") },
        Entry { tips: ALL_SHARDS, ..Entry::new("himport|discard", 3, "", "@hash @slow") },
        Entry {
            key_range: [2, 2, 1],
            key_spec: key_spec("OW update", index(2), range(0, 0)),
            ..Entry::new("himport|set", -5, "write denyoom", "@write @hash @slow")
        },
    ];
    vec![
        Entry {
            key_spec: key_spec("RO access incomplete", streams, range(-1, 2)),
            ..Entry::new("xreadgroup", -7, "write blocking movablekeys", "@write @stream @slow @blocking")
        },
        Entry { subcommands: himport, ..Entry::new("himport", -2, "", "@hash @slow") },
        Entry {
            key_spec: key_spec("RO access", unknown(), unknown()),
            ..Entry::new("exec", -1, "noscript loading stale no_mandatory_keys movablekeys", "@slow @transaction")
        },
        Entry {
            key_spec: key_spec("RO access", unknown(), unknown()),
            ..Entry::new("lookup", -2, "readonly movablekeys", "@read @string @slow")
        },
        Entry {
            tips: "request_policy:all_shards response_policy:agg_max",
            ..Entry::new("largestshard", 1, "readonly", "@read @keyspace @slow")
        },
        Entry {
            key_range: [1, -1, 1],
            tips: "request_policy:multi_shard response_policy:agg_sum",
            key_spec: key_spec("RO", index(1), range(-1, 0)),
            ..Entry::new("countkeys", -2, "readonly", "@read @keyspace @slow")
        },
    ]
}

fn key_spec(flags: &str, begin: String, find: String) -> Option<String> {
    Some(map(vec![("flags", words(flags)), ("begin_search", begin), ("find_keys", find)]))
}

fn search(kind: &str, spec: Vec<(&str, String)>) -> String {
    map(vec![("type", bulk(kind)), ("spec", map(spec))])
}

fn map(fields: Vec<(&str, String)>) -> String {
    array(fields.into_iter().flat_map(|(name, value)| [bulk(name), value]))
}

pub(super) fn words(list: &str) -> String {
    array(list.split_whitespace().map(|word| format!("+{word}\r\n")))
}

pub(super) fn array(elements: impl IntoIterator<Item = String>) -> String {
    let elements: Vec<String> = elements.into_iter().collect();
    format!("*{}\r\n{}", elements.len(), elements.concat())
}

pub(super) fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn integer(number: i64) -> String {
    format!(":{number}\r\n")
}

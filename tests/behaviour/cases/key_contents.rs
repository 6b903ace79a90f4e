//! Which contents of a key the `LOCK.*` commands take for a lock.

use lockgate_testkit::Reply;

use crate::exclusions::REFUSAL_OF_DATA;
use crate::fixture::Fixture;

cases! {
    no_command_touches_what_is_no_lock.except(REFUSAL_OF_DATA).in_one_slot(),
}

/// What a key contains, which determines whether `LOCK.*` treats it as a lock.
#[derive(Clone, Copy, PartialEq, Debug)]
enum KeyContent {
    /// The key does not exist.
    Free,
    /// A lock, recognized by its value's format or by a lock-key rule.
    Lock,
    /// Another string with an expiry and no matching rule, such as a foreign lock or a session.
    Lease,
    /// Another string with no expiry and no matching rule.
    Data,
    /// A value that is not a string.
    OtherType,
}

const KEY_CONTENTS: [(&str, &str, KeyContent); 14] = [
    ("k", "DEL k", KeyContent::Free),
    ("k", "SET k Ann\x1f17\x1f1\x1f1700000000000\x1fn:1\x1f PX 600000", KeyContent::Lock),
    ("k", "SET k Ann\x1f17\x1f1\x1f1700000000000\x1fn:1\x1f", KeyContent::Lock),
    ("lock:k", "SET lock:k Ann PX 600000", KeyContent::Lock),
    ("lock:k", "SET lock:k Ann", KeyContent::Lock),
    ("k", "SET k Ann PX 600000", KeyContent::Lease),
    ("k", "SET k Ann", KeyContent::Data),
    ("k", "SET k 12", KeyContent::Data),
    ("k", "HSET k ann 1", KeyContent::OtherType),
    ("k", "RPUSH k Ann", KeyContent::OtherType),
    ("k", "SADD k Ann", KeyContent::OtherType),
    ("k", "ZADD k 1 ann", KeyContent::OtherType),
    ("k", "XADD k * ann 1", KeyContent::OtherType),
    ("lock:k", "HSET lock:k Ann 1", KeyContent::OtherType),
];

/// Commands on the placeholder key `@`, sent by another owner and by the owner that the value names. Her name gets no suffix.
const COMMANDS: [&str; 17] = [
    "LOCK.ACQUIRE @ bob",
    "LOCK.ACQUIRE @ bob WAIT 30",
    "LOCK.ACQUIRE @ bob KEEPALIVE",
    "LOCK.PRIORITY @ bob high",
    "LOCK.ACQUIREALL 2 j @ bob",
    "LOCK.RELEASE @ bob",
    "LOCK.EXTEND @ bob 5000",
    "LOCK.TRANSFER @ bob cat",
    "LOCK.CANCEL @ bob",
    "LOCK.PROMOTE @ bob high",
    "LOCK.POSITION @ bob",
    "LOCK.INFO @",
    "LOCK.QUEUE @",
    "LOCK.RELEASE @ Ann",
    "LOCK.RELEASEALL 1 @ Ann",
    "LOCK.TRANSFER @ Ann cat",
    "LOCK.FORCE @",
];

fn no_command_touches_what_is_no_lock(fixture: &Fixture) {
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    for (key, write, content) in KEY_CONTENTS {
        for command in COMMANDS {
            direct.run("DEL k lock:k j");
            direct.run(write);
            let before = direct.run(&format!("DUMP {key}"));
            let reply = client.run(&command.replace('@', key));
            let story = format!("{write:?}, {command}: {reply:?}");
            match content {
                KeyContent::OtherType => assert!(reply.is_error("WRONGTYPE "), "{story}"),
                KeyContent::Data => assert!(reply.is_error("ERR ") && story.contains("is not a lock"), "{story}"),
                KeyContent::Lease if command.contains("FORCE") => assert!(story.contains("is not a lock"), "{story}"),
                KeyContent::Free | KeyContent::Lock | KeyContent::Lease => assert!(!reply.is_error(""), "{story}"),
            }
            if reply.is_error("") {
                assert_eq!(
                    [direct.run(&format!("DUMP {key}")), direct.run("EXISTS j")],
                    [before, Reply::Int(0)],
                    "{story}"
                );
            }
        }
    }
}

//! Runs one script on a real server, and compares its reply and the keyspace with the model's.

use std::cell::RefCell;
use std::future::ready;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::rc::Rc;

use fastrand::Rng;

use super::super::generate::one_of;
use super::super::server::{Server, poll_ready};
use super::keyspace::{
    CallFaults, CommandFailure, ExpectedReply, FAR_FUTURE_MS, HashFields, KeyContent, KeyExpiry, KeyspaceModel,
    MAX_FENCE_LEAD_US, StoredKeys,
};
use futures_util::future::LocalBoxFuture;
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::reply::ReplyScanner;
use lockgate_store::reply::Reply;
use lockgate_store::script::Script;
use lockgate_upstream::call::CallResult;
use lockgate_upstream::call::caller::CustomLink;

/// Lua prelude that makes `TIME` return the last two arguments, and passes all other commands to the server.
const FIXED_CLOCK: &str = "local real, us, seconds = redis, table.remove(ARGV), table.remove(ARGV) \
    local function with_clock(call) return function(name, ...) local reply = call(name, ...) \
    if name == 'TIME' and not reply.err then return {seconds, us} end return reply end end \
    local redis = setmetatable({call = with_clock(real.call), pcall = with_clock(real.pcall)}, {__index = real}) ";

/// Lua script that returns the name, expiry and content of every key: a string, a hash's names and values, or nothing for a list.
const DUMP_SCRIPT: &str = "local all = {} for _, key in ipairs(redis.call('KEYS', '*')) do local kind = redis.call('TYPE', key).ok \
    local content = kind == 'string' and {redis.call('GET', key)} or kind == 'hash' and redis.call('HGETALL', key) or {} \
    all[#all + 1] = {key, redis.call('PEXPIRETIME', key), unpack(content)} end return all";

/// Long enough that no key expires during a test, in ms.
pub const LEASES_MS: [u64; 3] = [3_600_000, 7_200_000, 7_200_001];

/// A caller that replies `NOSCRIPT`, to capture the script text that is then sent with `EVAL`.
#[derive(Clone, Default)]
struct TextRecorder(Rc<RefCell<String>>);

impl CustomLink for TextRecorder {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
        let argv: Vec<&[u8]> = args(&request).collect();
        if argv[0] == b"EVAL" {
            self.0.replace(String::from_utf8(argv[1].to_vec()).unwrap());
        }
        Box::pin(ready(Ok(b"-NOSCRIPT\r\n".to_vec())))
    }
}

/// A server with one script, and the model of that server.
pub struct ScriptHarness {
    _server: Server,
    socket: UnixStream,
    script_digest: String,
    dump_digest: String,
    /// The server's keys after the last call. Changes made to the model before the next call are copied to the server.
    on_server: StoredKeys,
    /// Saved keys, from which a simulated restart can recover.
    pub snapshot: StoredKeys,
    pub model: KeyspaceModel,
}

impl ScriptHarness {
    pub fn start(script: &'static Script) -> Self {
        let server = Server::start();
        let recorder = TextRecorder::default();
        poll_ready(script.run(&recorder.caller(), &[], &[])).unwrap();
        let texts = [format!("{FIXED_CLOCK}{}", recorder.0.borrow()), DUMP_SCRIPT.to_owned()];
        let [script_digest, dump_digest] =
            texts.each_ref().map(|text| sha1_smol::Sha1::from(text).digest().to_string());
        let mut harness = ScriptHarness {
            socket: server.stream(),
            _server: server,
            script_digest,
            dump_digest,
            on_server: StoredKeys::new(),
            snapshot: StoredKeys::new(),
            model: KeyspaceModel::default(),
        };
        // Without a password, `AUTH default` would be an error.
        harness.send(&[owned_args(&["ACL", "SETUSER", "admin", "on", "nopass", "~*", "+@all"])]);
        for reply in harness.send(&texts.map(|text| owned_args(&["SCRIPT", "LOAD", &text]))) {
            assert!(matches!(reply, Reply::Text(_)), "{reply:?}");
        }
        harness
    }

    /// Starts again with an empty database.
    pub fn reset(&mut self) {
        self.model.keys.clear();
        self.snapshot.clear();
        (self.model.now_us, self.model.run_id) = (1_763_740_000_000_000, "run0".into());
    }

    fn send(&mut self, commands: &[Vec<String>]) -> Vec<Reply> {
        let mut request = Vec::new();
        commands.iter().for_each(|command| encode_command(command, &mut request));
        self.socket.write_all(&request).unwrap();
        let mut replies = Vec::new();
        let mut reply = Vec::new();
        let mut scanner = ReplyScanner::new();
        let mut chunk = [0; 4096];
        while replies.len() < commands.len() {
            let length = self.socket.read(&mut chunk).unwrap();
            assert!(length > 0, "the server closed the connection");
            let mut rest = &chunk[..length];
            while !rest.is_empty() {
                let scan = scanner.scan(rest, 1).unwrap();
                reply.extend_from_slice(&rest[..scan.consumed_bytes]);
                rest = &rest[scan.consumed_bytes..];
                if scan.complete_frames == 1 {
                    replies.push(parse_reply(&std::mem::take(&mut reply)).expect("a reply that a script may give"));
                }
            }
        }
        replies
    }

    /// Returns the commands that bring the server's keys in line with the model's.
    fn copy_keys(&self) -> Vec<Vec<String>> {
        let mut commands = Vec::new();
        for key in self.on_server.keys().filter(|key| self.model.keys.get(*key) != self.on_server.get(*key)) {
            commands.push(owned_args(&["DEL", key]));
        }
        for (key, entry) in self.model.keys.iter().filter(|(key, entry)| self.on_server.get(*key) != Some(entry)) {
            commands.push(match &entry.0 {
                KeyContent::Text(text) => owned_args(&["SET", key, text]),
                KeyContent::List => owned_args(&["RPUSH", key, "item"]),
                KeyContent::Hash(fields) => {
                    let pairs = fields.iter().flat_map(|(name, value)| [name.clone(), value.clone()]);
                    owned_args(&["HSET", key]).into_iter().chain(pairs).collect()
                }
            });
            if let KeyExpiry::At(ms) = entry.1 {
                commands.push(owned_args(&["PEXPIREAT", key, &ms.to_string()]));
            }
        }
        commands
    }

    /// Calls the script on the server and `specification` on the model, and compares the outcomes.
    pub fn compare(
        &mut self,
        keys: &[&str],
        arguments: &[String],
        specification: impl FnOnce(&mut KeyspaceModel) -> Result<ExpectedReply, CommandFailure>,
    ) {
        let now_us = self.model.now_us;
        let before = self.model.keys.clone();
        let mut call = owned_args(&[&["EVALSHA", &self.script_digest, &keys.len().to_string()], keys].concat());
        call.extend(
            arguments.iter().cloned().chain([now_us / 1_000_000, now_us % 1_000_000].map(|part| part.to_string())),
        );
        let (begin_faults, end_faults) = fault_commands(&self.model.faults, keys);
        let mut commands = [self.copy_keys(), vec![owned_args(&["TIME"])], begin_faults].concat();
        let call_at = commands.len();
        commands.push(call);
        commands.extend(end_faults);
        commands.extend([owned_args(&["TIME"]), owned_args(&["EVALSHA", &self.dump_digest, "0"])]);
        let mut replies = self.send(&commands);
        let reply = replies.remove(call_at);
        assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{commands:?}: {replies:?}");
        self.on_server = read_dump(&replies.pop().unwrap());
        let context: Vec<u64> = replies.iter().filter_map(time_ms).collect();
        let during = (context[0], context[1]);

        self.model.call_time_ms = during;
        let expected = specification(&mut self.model);
        let is_same_reply = match (&expected, &reply) {
            (Err(failure), Reply::Error(line)) => is_failure(*failure, line),
            (Ok(expected), reply) => is_expected(expected, reply, during),
            _ => false,
        };
        let KeyspaceModel { keys: modelled, faults, .. } = &self.model;
        let real = &self.on_server;
        assert!(
            is_same_reply && is_same_keyspace(modelled, real, during),
            "at {now_us} µs with {faults:?}\n before {before:?}\n ARGV {arguments:?}\n \
             script: {reply:?}, {real:?}\n specification: {expected:?}, {modelled:?}"
        );
        self.model.keys.clone_from(&self.on_server);
    }

    /// Advances the clock, often to the first or last microsecond of a millisecond.
    pub fn advance_clock(&mut self, rng: &mut Rng) {
        let step_ms = one_of(rng, &[1, 1, 2, 999, 1000, 1001, 5000]);
        let us = rng.u64(..1000);
        self.model.now_us = (self.model.now_ms() + step_ms) * 1000 + one_of(rng, &[0, 1, 999, us]);
    }

    /// Makes one call in five run out of memory or hit an ACL denial.
    pub fn choose_faults(&mut self, rng: &mut Rng, denials: &[(&'static str, Option<&'static str>)]) {
        let is_faulty = rng.u8(..5) == 0;
        let is_out_of_memory = is_faulty && rng.u8(..3) == 0;
        let count = if is_faulty { rng.usize(usize::from(!is_out_of_memory)..3) } else { 0 };
        self.model.faults = CallFaults { is_out_of_memory, denied: (0..count).map(|_| one_of(rng, denials)).collect() };
    }

    /// Deletes the counter in `key`, or overwrites it with garbage or a number at a boundary.
    pub fn damage_counter(&mut self, rng: &mut Rng, key: &str) {
        let now_us = self.model.now_us;
        let limit = now_us + MAX_FENCE_LEAD_US;
        let hex = format!("{now_us:#x}");
        let padded = format!("0{now_us}");
        let garbage = ["", "x", "nan", "inf", "-5", "1.5", "1e3", " 7", "7 ", "7x", "x7", &hex, &padded];
        let numbers = [0, 1, 5, now_us - 1, now_us, now_us + 1, now_us + (3 << 32), limit - 1, limit, limit + 1];
        match rng.u8(..8) {
            0 => drop(self.model.keys.remove(key)),
            1 => drop(self.model.keys.insert(key.into(), (KeyContent::List, KeyExpiry::Never))),
            2 | 3 => self.model.put(key, one_of(rng, &garbage), any_expiry(rng)),
            _ => self.model.put(key, one_of(rng, &numbers).to_string(), any_expiry(rng)),
        }
    }
}

pub fn any_expiry(rng: &mut Rng) -> KeyExpiry {
    if rng.bool() { KeyExpiry::Never } else { KeyExpiry::At(FAR_FUTURE_MS + rng.u64(..3)) }
}

/// A numbered reply is nested more deeply than `Reply` allows, so its two elements are parsed separately.
fn parse_reply(raw: &[u8]) -> Option<Reply> {
    Reply::parse(raw).or_else(|| {
        let elements = raw.strip_prefix(b"*2\r\n")?;
        let (number, reply) = elements.split_at(elements.iter().position(|byte| *byte == b'\n')? + 1);
        Some(Reply::Array(vec![Reply::parse(number)?, Reply::parse(reply)?]))
    })
}

fn owned_args(parts: &[&str]) -> Vec<String> {
    parts.iter().map(|part| (*part).to_owned()).collect()
}

/// Returns the commands that enable `faults`, and those that disable them.
fn fault_commands(faults: &CallFaults, keys: &[&str]) -> (Vec<Vec<String>>, Vec<Vec<String>>) {
    let mut begin = Vec::new();
    let mut end = Vec::new();
    if faults.is_out_of_memory {
        begin.push(owned_args(&["CONFIG", "SET", "maxmemory", "1"]));
    }
    if !faults.denied.is_empty() {
        let mut user = owned_args(&["ACL", "SETUSER", "limited", "reset", "on", "nopass", "~*", "+@all"]);
        for (command, _) in &faults.denied {
            let is_denied =
                |key: &str| faults.denied.iter().any(|(other, on)| other == command && on.is_none_or(|on| on == key));
            let allowed: String = keys.iter().filter(|key| !is_denied(key)).map(|key| [" ~", key].concat()).collect();
            user.push(format!("-{command}"));
            user.extend((!allowed.is_empty()).then(|| format!("(+{command}{allowed})")));
        }
        begin.extend([user, owned_args(&["AUTH", "limited", "any"])]);
        end.push(owned_args(&["AUTH", "admin", "any"]));
    }
    if faults.is_out_of_memory {
        end.push(owned_args(&["CONFIG", "SET", "maxmemory", "0"]));
    }
    (begin, end)
}

/// The time in a reply to `TIME`, in Unix ms.
fn time_ms(reply: &Reply) -> Option<u64> {
    let Reply::Array(parts) = reply else { return None };
    let [Reply::Text(seconds), Reply::Text(us)] = &parts[..] else { return None };
    let [seconds, us] = [seconds, us].map(|part| String::from_utf8_lossy(part).parse::<u64>().unwrap());
    Some(seconds * 1000 + us / 1000)
}

fn read_dump(dump: &Reply) -> StoredKeys {
    let Reply::Array(entries) = dump else { panic!("{dump:?}") };
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let read = |entry: &Reply| {
        let Reply::Array(parts) = entry else { panic!("{entry:?}") };
        let [Reply::Text(key), Reply::Integer(expiry), content @ ..] = &parts[..] else { panic!("{entry:?}") };
        let content = match content {
            [] => KeyContent::List,
            [Reply::Text(bytes)] => KeyContent::Text(text(bytes)),
            pairs => KeyContent::Hash(read_fields(pairs)),
        };
        (text(key), (content, u64::try_from(*expiry).map_or(KeyExpiry::Never, KeyExpiry::At)))
    };
    entries.iter().map(read).collect()
}

fn read_fields(pairs: &[Reply]) -> HashFields {
    let text = |reply: &Reply| match reply {
        Reply::Text(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
        other => panic!("{other:?} is no name or value"),
    };
    pairs.chunks(2).map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
}

fn is_failure(failure: CommandFailure, line: &str) -> bool {
    let prefixes: &[&str] = match failure {
        CommandFailure::WrongType => &["WRONGTYPE "],
        CommandFailure::OutOfMemory => &["OOM "],
        CommandFailure::Denied => &["NOPERM ", "ERR The user executing the script", "ERR ACL failure"],
        CommandFailure::InvalidLease => &["ERR invalid expire time"],
    };
    prefixes.iter().any(|prefix| line.starts_with(prefix))
}

/// Whether `reply` matches `expected` for a call that ran between `from_ms` and `to_ms` on the real clock. The two are usually equal, so an
/// error of 1 ms is detected.
fn is_expected(expected: &ExpectedReply, reply: &Reply, (from_ms, to_ms): (u64, u64)) -> bool {
    match (expected, reply) {
        (ExpectedReply::Integer(expected), Reply::Integer(number)) => expected == number,
        (ExpectedReply::Text(expected), Reply::Text(text)) => expected.as_bytes() == text,
        (ExpectedReply::TimeLeft(KeyExpiry::Never), Reply::Integer(left)) => *left == -1,
        (ExpectedReply::TimeLeft(KeyExpiry::At(end)), Reply::Integer(left @ 0..)) => {
            (end - to_ms..=end - from_ms).contains(&left.unsigned_abs())
        }
        (ExpectedReply::IntegerAndFields(expected, fields), Reply::Array(parts)) => {
            matches!(&parts[..], [Reply::Integer(number), pairs @ ..] if number == expected && read_fields(pairs) == *fields)
        }
        (ExpectedReply::Array(expected), Reply::Array(parts)) => {
            expected.len() == parts.len()
                && expected.iter().zip(parts).all(|(expected, part)| is_expected(expected, part, (from_ms, to_ms)))
        }
        _ => false,
    }
}

fn is_same_keyspace(modelled: &StoredKeys, real: &StoredKeys, (from_ms, to_ms): (u64, u64)) -> bool {
    modelled.keys().eq(real.keys())
        && modelled.values().zip(real.values()).all(|(modelled, real)| match (modelled.1, real.1) {
            (KeyExpiry::After(ms), KeyExpiry::At(end)) => {
                modelled.0 == real.0 && (from_ms + ms..=to_ms + ms).contains(&end)
            }
            _ => modelled == real,
        })
}

//! Adds the `LOCK.*` commands to the upstream's `COMMAND` replies. The request always goes to the upstream, so that its errors (unknown
//! subcommand, `NOAUTH`, `NOPERM`) reach the client. The reply can be 200 KB, so it is patched instead of decoded.

use super::cursor::{Cursor, MalformedReply};
use super::encode::{self, EntryFormat};
use super::glob;
use super::lock_spec::{KeyLayout, LOCK_COMMANDS, LockSpec, lock_command};
use lockgate_core::domain::Resp;

/// How to serve a `COMMAND` request.
#[derive(Debug)]
pub enum IntrospectionPlan {
    /// The request does not involve `LOCK.*` and is forwarded unchanged.
    Forward,
    /// Send `request` instead of the client's request, and pass the reply through `merge`.
    Rewrite { request: Vec<u8>, merge: CommandMerge },
}

/// Rewrites an upstream reply into the reply for the client.
#[derive(Debug)]
pub struct CommandMerge {
    resp: Resp,
    kind: MergeKind,
}

#[derive(Debug)]
enum MergeKind {
    /// Replaces the server addresses in an `INFO` or `ROLE` reply with this one.
    HideAddresses(super::sentinel::AdvertisedAddress),
    /// Adds the number of `LOCK.*` commands to the upstream's count.
    Count,
    /// Appends the `LOCK.*` entries to the upstream's.
    AllInfo,
    AllDocs,
    List(Vec<&'static LockSpec>),
    /// The commands that the client requested, in order. The upstream is queried for its own commands plus [`SAMPLE_COMMAND`].
    NamedInfo(Vec<RequestedCommand>),
    NamedDocs(Vec<RequestedCommand>),
    /// Returns this reply if the upstream accepts an equivalent request for one of its own commands.
    Replace(Vec<u8>),
    /// For `LOCK.GUARD`: prepends the lock key to the guarded command's keys.
    GuardKeys {
        lock: Vec<u8>,
        /// Whether a dummy argument was added, because the upstream rejects `GETKEYS` for a command without arguments.
        is_padded: bool,
    },
}

#[derive(Debug)]
enum RequestedCommand {
    Lockgate(&'static LockSpec),
    Upstream(Vec<u8>),
}

/// A command that every upstream has. It is appended to the request so that its entry reveals the server's entry format.
const SAMPLE_COMMAND: &[u8] = b"get";

/// Decides how to serve a `COMMAND` request. `args` includes the command name.
pub fn plan(args: &[&[u8]], resp: Resp) -> IntrospectionPlan {
    let Some(subcommand) = args.get(1) else { return rewrite_plan(args, resp, MergeKind::AllInfo) };
    let names = &args[2..];
    match (subcommand.to_ascii_lowercase().as_slice(), names) {
        (b"count", []) => rewrite_plan(args, resp, MergeKind::Count),
        (b"info", []) => rewrite_plan(args, resp, MergeKind::AllInfo),
        (b"docs", []) => rewrite_plan(args, resp, MergeKind::AllDocs),
        (b"info", _) => plan_for_names(args, resp, MergeKind::NamedInfo),
        (b"docs", _) => plan_for_names(args, resp, MergeKind::NamedDocs),
        (b"list", _) => list(args, resp),
        (b"getkeys" | b"getkeysandflags", [name, inner @ ..]) => {
            lock_command(name).map_or(IntrospectionPlan::Forward, |spec| keys(args, spec, inner, resp))
        }
        _ => IntrospectionPlan::Forward,
    }
}

fn rewrite_plan(request: &[&[u8]], resp: Resp, kind: MergeKind) -> IntrospectionPlan {
    IntrospectionPlan::Rewrite { request: encode::request(request), merge: CommandMerge { resp, kind } }
}

fn plan_for_names(args: &[&[u8]], resp: Resp, kind: fn(Vec<RequestedCommand>) -> MergeKind) -> IntrospectionPlan {
    let requested: Vec<RequestedCommand> = args[2..]
        .iter()
        .map(|name| {
            lock_command(name).map_or_else(|| RequestedCommand::Upstream(name.to_vec()), RequestedCommand::Lockgate)
        })
        .collect();
    if requested.iter().all(|requested| matches!(requested, RequestedCommand::Upstream(_))) {
        return IntrospectionPlan::Forward;
    }
    let mut request = args[..2].to_vec();
    request.extend(args[2..].iter().filter(|name| lock_command(name).is_none()));
    request.push(SAMPLE_COMMAND);
    rewrite_plan(&request, resp, kind(requested))
}

fn list(args: &[&[u8]], resp: Resp) -> IntrospectionPlan {
    let matches: Box<dyn Fn(&LockSpec) -> bool> = match &args[2..] {
        [] => Box::new(|_| true),
        [filter, by, filter_value] if filter.eq_ignore_ascii_case(b"filterby") => {
            match by.to_ascii_lowercase().as_slice() {
                b"pattern" => Box::new(|spec| glob::matches_ignore_case(filter_value, spec.name.as_bytes())),
                b"aclcat" => Box::new(|spec| {
                    spec.categories.iter().any(|category| category.as_bytes()[1..].eq_ignore_ascii_case(filter_value))
                }),
                // `LOCK.*` commands do not belong to a module.
                _ => return IntrospectionPlan::Forward,
            }
        }
        _ => return IntrospectionPlan::Forward,
    };
    let lock_commands: Vec<_> = LOCK_COMMANDS.iter().filter(|spec| matches(spec)).collect();
    if lock_commands.is_empty() {
        IntrospectionPlan::Forward
    } else {
        rewrite_plan(args, resp, MergeKind::List(lock_commands))
    }
}

/// Redis' `COMMAND GETKEYS` error for a wrong argument count.
const WRONG_ARG_COUNT_ERROR: &[u8] = b"-ERR Invalid number of arguments specified for command\r\n";
/// Redis' `COMMAND GETKEYS` error for a command without keys.
const NO_KEYS_ERROR: &[u8] = b"-ERR The command has no key arguments\r\n";

/// Plans `COMMAND GETKEYS` or `GETKEYSANDFLAGS` for a `LOCK.*` command. `inner` holds the arguments after that command's name.
fn keys(args: &[&[u8]], spec: &'static LockSpec, inner: &[&[u8]], resp: Resp) -> IntrospectionPlan {
    let elements = |keys: &[&[u8]], flags: &[&str]| match args[1].len() {
        7 => encode::bulk_strings(keys),
        _ => encode::keys_and_flags(keys, flags, resp),
    };
    let list = |keys: &[&[u8]], flags: &[&str]| {
        [encode::aggregate_header(keys.len(), false, resp), elements(keys, flags)].concat()
    };
    let has_valid_arity = spec.accepts_arg_count(inner.len() + 1);
    let answer = match spec.keys {
        KeyLayout::None => NO_KEYS_ERROR.to_vec(),
        _ if !has_valid_arity => WRONG_ARG_COUNT_ERROR.to_vec(),
        KeyLayout::First(flags) => list(&inner[..1], flags),
        KeyLayout::Counted(flags) => match counted_keys(inner) {
            Some(keys) => list(keys, flags),
            None => b"-ERR Invalid arguments specified for command\r\n".to_vec(),
        },
        KeyLayout::FirstAndInner(flags) => {
            // The upstream finds the keys of the guarded command, which follows the key and the fence.
            let mut request = [&args[..2], &inner[2..]].concat();
            let is_padded = inner.len() == 3;
            if is_padded {
                request.push(b"k");
            }
            return rewrite_plan(
                &request,
                resp,
                MergeKind::GuardKeys { lock: elements(&inner[..1], flags), is_padded },
            );
        }
    };
    rewrite_plan(&[args[0], args[1], SAMPLE_COMMAND, b"k"], resp, MergeKind::Replace(answer))
}

/// Returns the keys of a `numkeys key…` argument list.
fn counted_keys<'a, 'b>(args: &'b [&'a [u8]]) -> Option<&'b [&'a [u8]]> {
    let count: usize = std::str::from_utf8(args.first()?).ok()?.parse().ok().filter(|count| *count > 0)?;
    args.get(1..count.checked_add(1)?)
}

impl CommandMerge {
    /// For `INFO` and `ROLE` in a transaction: replaces the server addresses in the reply with `own`.
    pub fn hiding_addresses(own: super::sentinel::AdvertisedAddress, resp: Resp) -> CommandMerge {
        CommandMerge { resp, kind: MergeKind::HideAddresses(own) }
    }

    /// Converts the upstream's reply, one complete frame, into the client's. Errors and unparsable replies pass through unchanged.
    pub fn apply(self, upstream: Vec<u8>) -> Vec<u8> {
        if let (MergeKind::GuardKeys { lock, .. }, NO_KEYS_ERROR) = (&self.kind, upstream.as_slice()) {
            return [encode::aggregate_header(1, false, self.resp), lock.clone()].concat();
        }
        if matches!(upstream.first(), None | Some(b'-' | b'!')) {
            return upstream;
        }
        let merged = match self.kind {
            MergeKind::HideAddresses(own) => return super::sentinel::hide_addresses(upstream, &own),
            MergeKind::Count => merge_count(&upstream),
            MergeKind::AllInfo => merge_all_info(&upstream, self.resp),
            MergeKind::AllDocs => merge_all_docs(&upstream, self.resp),
            MergeKind::List(lock_commands) => merge_list(&upstream, &lock_commands),
            MergeKind::NamedInfo(requested) => merge_named_info(&upstream, &requested, self.resp),
            MergeKind::NamedDocs(requested) => merge_named_docs(&upstream, &requested, self.resp),
            MergeKind::Replace(answer) => Ok(answer),
            MergeKind::GuardKeys { is_padded: true, .. } => Ok(WRONG_ARG_COUNT_ERROR.to_vec()),
            MergeKind::GuardKeys { lock, .. } => prepend_key(&lock, &upstream, self.resp),
        };
        merged.unwrap_or(upstream)
    }
}

fn merge_count(upstream: &[u8]) -> Result<Vec<u8>, MalformedReply> {
    let from_upstream = Cursor::new(upstream).read_int()?;
    let lock_commands = i64::try_from(LOCK_COMMANDS.len()).unwrap_or_default();
    Ok(format!(":{}\r\n", from_upstream + lock_commands).into_bytes())
}

fn merge_all_info(upstream: &[u8], resp: Resp) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = Cursor::new(upstream);
    let from_upstream = cursor.read_aggregate_len()?;
    if from_upstream == 0 {
        // Redis 6.2 returns an empty list for `COMMAND INFO` without names.
        return Ok(upstream.to_vec());
    }
    let entries = &upstream[cursor.position()..];
    let entry_format = EntryFormat::from_info_entries(resp, entries, from_upstream)?;
    let mut reply = encode::aggregate_header(from_upstream + LOCK_COMMANDS.len(), false, resp);
    reply.extend_from_slice(entries);
    reply.extend(LOCK_COMMANDS.iter().flat_map(|spec| encode::info_entry(spec, entry_format)));
    Ok(reply)
}

fn merge_all_docs(upstream: &[u8], resp: Resp) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = Cursor::new(upstream);
    let from_upstream = cursor.read_aggregate_len()? / 2;
    let entries = &upstream[cursor.position()..];
    let entry_format = EntryFormat::from_docs(resp, entries);
    let mut reply = encode::aggregate_header(from_upstream + LOCK_COMMANDS.len(), true, resp);
    reply.extend_from_slice(entries);
    reply.extend(LOCK_COMMANDS.iter().flat_map(|spec| encode::docs(spec, entry_format)));
    Ok(reply)
}

fn merge_list(upstream: &[u8], lock_commands: &[&LockSpec]) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = Cursor::new(upstream);
    let from_upstream = cursor.read_aggregate_len()?;
    let mut reply = encode::aggregate_header(from_upstream + lock_commands.len(), false, Resp::V2);
    reply.extend_from_slice(&upstream[cursor.position()..]);
    reply.extend(lock_commands.iter().flat_map(|spec| encode::bulk_strings(&[spec.name.as_bytes()])));
    Ok(reply)
}

/// Prepends the encoded element `first` to the upstream's array.
fn prepend_key(first: &[u8], upstream: &[u8], resp: Resp) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = Cursor::new(upstream);
    let from_upstream = cursor.read_aggregate_len()?;
    Ok([&encode::aggregate_header(from_upstream + 1, false, resp), first, &upstream[cursor.position()..]].concat())
}

/// Builds a `COMMAND INFO` reply with one entry per requested name, and nil for unknown names.
fn merge_named_info(upstream: &[u8], requested: &[RequestedCommand], resp: Resp) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = Cursor::new(upstream);
    let count = cursor.read_aggregate_len()?;
    let entries = (0..count).map(|_| cursor.read_raw_value()).collect::<Result<Vec<_>, _>>()?;
    let upstream_count =
        requested.iter().filter(|requested| matches!(requested, RequestedCommand::Upstream(_))).count();
    let [from_upstream @ .., sample] = entries.as_slice() else { return Err(MalformedReply { offset: 0 }) };
    if from_upstream.len() != upstream_count {
        return Err(MalformedReply { offset: upstream.len() });
    }
    // The sample's entry is nil if that command was renamed or disabled.
    let entry_format = EntryFormat::from_info_entries(resp, sample, 1).unwrap_or(EntryFormat::newest(resp));
    let mut from_upstream = from_upstream.iter();
    let mut reply = encode::aggregate_header(requested.len(), false, resp);
    for requested in requested {
        match requested {
            RequestedCommand::Lockgate(spec) => reply.extend(encode::info_entry(spec, entry_format)),
            RequestedCommand::Upstream(_) => reply.extend_from_slice(from_upstream.next().copied().unwrap_or_default()),
        }
    }
    Ok(reply)
}

/// Builds a `COMMAND DOCS` reply in request order, omitting unknown names.
fn merge_named_docs(upstream: &[u8], requested: &[RequestedCommand], resp: Resp) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = Cursor::new(upstream);
    let count = cursor.read_aggregate_len()? / 2;
    let mut from_upstream = Vec::with_capacity(count);
    for _ in 0..count {
        let from = cursor.position();
        let name = cursor.read_text()?;
        cursor.skip()?;
        from_upstream.push((name, &upstream[from..cursor.position()]));
    }
    let mut entry_format = EntryFormat::newest(resp);
    if from_upstream.last().is_some_and(|(name, _)| name.eq_ignore_ascii_case(SAMPLE_COMMAND)) {
        entry_format = from_upstream.pop().map_or(entry_format, |(_, sample)| EntryFormat::from_docs(resp, sample));
    }
    let mut from_upstream = from_upstream.into_iter().peekable();
    let mut entries: Vec<Vec<u8>> = Vec::with_capacity(requested.len());
    for requested in requested {
        match requested {
            RequestedCommand::Lockgate(spec) => entries.push(encode::docs(spec, entry_format)),
            RequestedCommand::Upstream(wanted) => {
                let entry = from_upstream.next_if(|(name, _)| name.eq_ignore_ascii_case(wanted));
                entries.extend(entry.map(|(_, entry)| entry.to_vec()));
            }
        }
    }
    // A renamed command is listed under its original name, so it matched no requested name. Append such entries.
    entries.extend(from_upstream.map(|(_, entry)| entry.to_vec()));
    Ok([encode::aggregate_header(entries.len(), true, resp), entries.concat()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged_reply(line: &str, resp: Resp, upstream: &str) -> String {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let IntrospectionPlan::Rewrite { merge, .. } = plan(&args, resp) else { panic!("'{line}' is forwarded") };
        String::from_utf8(merge.apply(upstream.replace(' ', "\r\n").into_bytes())).expect("text")
    }

    fn is_forwarded(line: &str) -> bool {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        matches!(plan(&args, Resp::V2), IntrospectionPlan::Forward)
    }

    #[test]
    fn requests_without_lock_commands_are_forwarded() {
        for line in [
            "COMMAND HELP",
            "COMMAND NOSUCH",
            "COMMAND COUNT 1",
            "COMMAND INFO get set lock.nosuch",
            "COMMAND DOCS get",
            "COMMAND GETKEYS get k",
            "COMMAND GETKEYS",
            "COMMAND LIST FILTERBY MODULE lock",
            "COMMAND LIST FILTERBY PATTERN ge*",
            "COMMAND LIST FILTERBY ACLCAT string",
            "COMMAND LIST NONSENSE",
        ] {
            assert!(is_forwarded(line), "{line}");
        }
    }

    #[test]
    fn the_count_includes_lock_commands() {
        let count = format!(":{}\r\n", 240 + LOCK_COMMANDS.len());
        assert_eq!(merged_reply("command count", Resp::V2, ":240 "), count);
    }

    #[test]
    fn an_upstream_error_passes_as_it_is() {
        for line in
            ["COMMAND", "COMMAND COUNT", "COMMAND DOCS", "COMMAND INFO lock.info", "COMMAND GETKEYS lock.info k"]
        {
            assert_eq!(merged_reply(line, Resp::V2, "-NOAUTH "), "-NOAUTH\r\n", "{line}");
        }
    }

    #[test]
    fn an_unparsable_reply_passes_through() {
        for line in ["COMMAND", "COMMAND DOCS", "COMMAND INFO lock.info", "COMMAND LIST", "COMMAND COUNT"] {
            assert_eq!(merged_reply(line, Resp::V2, "+OK "), "+OK\r\n", "{line}");
        }
    }

    #[test]
    fn names_keep_the_order_in_which_they_were_asked_for() {
        let requested = "COMMAND INFO set lock.info nosuch";
        let args: Vec<&[u8]> = requested.split(' ').map(str::as_bytes).collect();
        let IntrospectionPlan::Rewrite { request, .. } = plan(&args, Resp::V2) else {
            panic!("unexpectedly forwarded")
        };
        let expected = b"*5\r\n$7\r\nCOMMAND\r\n$4\r\nINFO\r\n$3\r\nset\r\n$6\r\nnosuch\r\n$3\r\nget\r\n";
        assert_eq!(request, expected);
        let reply = merged_reply(requested, Resp::V2, "*3 *6 $3 set :-3 *0 :1 :1 :1 $-1 *6 $3 get :2 *0 :1 :1 :1 ");
        let lock = "*6 $9 lock.info :2 *4 +readonly +noscript +fast +no_multi :1 :1 :1";
        let expected = format!("*3 *6 $3 set :-3 *0 :1 :1 :1 {lock} $-1 ").replace(' ', "\r\n");
        assert_eq!(reply, expected);
    }

    #[test]
    fn docs_omit_unknown_names_and_keep_the_order() {
        let reply = merged_reply("COMMAND DOCS nosuch lock.info SET", Resp::V3, "%2 $3 set %0 $3 get %0 ");
        assert!(
            reply.starts_with("%2\r\n$9\r\nlock.info\r\n%5\r\n") && reply.ends_with("$3\r\nset\r\n%0\r\n"),
            "{reply}"
        );
        let renamed = merged_reply("COMMAND DOCS lock.info renamed", Resp::V3, "%2 $3 set %0 $3 get %0 ");
        assert!(renamed.starts_with("%2\r\n") && renamed.ends_with("$3\r\nset\r\n%0\r\n"), "{renamed}");
    }

    #[test]
    fn the_keys_of_a_lock_command_are_known() {
        let sample = "*1 $1 k ";
        assert_eq!(merged_reply("COMMAND GETKEYS lock.acquire K o", Resp::V2, sample), "*1\r\n$1\r\nK\r\n");
        assert_eq!(
            merged_reply("COMMAND GETKEYSANDFLAGS lock.info K", Resp::V3, sample),
            "*1\r\n*2\r\n$1\r\nK\r\n~2\r\n+RO\r\n+access\r\n"
        );
        let refused = "-ERR Invalid number of arguments specified for command\r\n";
        assert_eq!(merged_reply("COMMAND GETKEYS lock.acquire K", Resp::V2, sample), refused);
        assert_eq!(merged_reply("COMMAND GETKEYS lock.acquire", Resp::V2, sample), refused);
        let many = merged_reply("COMMAND GETKEYS lock.acquireall 2 a b o TTL 5", Resp::V2, sample);
        assert_eq!(many, "*2\r\n$1\r\na\r\n$1\r\nb\r\n");
        for wrong in ["0 a o", "x a o", "3 a o"] {
            let reply = merged_reply(&format!("COMMAND GETKEYS lock.releaseall {wrong}"), Resp::V2, sample);
            assert_eq!(reply, "-ERR Invalid arguments specified for command\r\n", "{wrong}");
        }
        for none in ["lock.stats", "lock.list 0", "lock.config get *", "lock.help"] {
            let reply = merged_reply(&format!("COMMAND GETKEYS {none}"), Resp::V2, sample);
            assert_eq!(reply.as_bytes(), NO_KEYS_ERROR, "{none}");
        }
    }

    #[test]
    fn guarded_command_keys_follow_the_lock_key() {
        let guard = "COMMAND GETKEYS lock.guard K 7 mset a 1 b 2";
        let args: Vec<&[u8]> = guard.split(' ').map(str::as_bytes).collect();
        let IntrospectionPlan::Rewrite { request, .. } = plan(&args, Resp::V2) else {
            panic!("unexpectedly forwarded")
        };
        assert!(request.starts_with(b"*7\r\n$7\r\nCOMMAND\r\n$7\r\nGETKEYS\r\n$4\r\nmset\r\n"));
        let lone = merged_reply("COMMAND GETKEYS lock.guard K 7 get", Resp::V2, "*1 $1 k ");
        assert_eq!(lone.as_bytes(), WRONG_ARG_COUNT_ERROR);
        let from_upstream = "*2 $1 a $1 b ";
        assert_eq!(merged_reply(guard, Resp::V2, from_upstream), "*3\r\n$1\r\nK\r\n$1\r\na\r\n$1\r\nb\r\n");
        let IntrospectionPlan::Rewrite { merge, .. } = plan(&args, Resp::V2) else { panic!("unexpectedly forwarded") };
        assert_eq!(merge.apply(NO_KEYS_ERROR.to_vec()), b"*1\r\n$1\r\nK\r\n");
        let IntrospectionPlan::Rewrite { merge, .. } = plan(&args, Resp::V2) else { panic!("unexpectedly forwarded") };
        assert_eq!(merge.apply(b"-ERR Invalid command specified\r\n".to_vec()), b"-ERR Invalid command specified\r\n");
    }

    #[test]
    fn lists_are_filtered_as_the_upstream_filters() {
        let all = merged_reply("COMMAND LIST", Resp::V2, "*1 $3 get ");
        assert!(all.starts_with(&format!("*{}\r\n$3\r\nget\r\n", 1 + LOCK_COMMANDS.len())), "{all}");
        assert_eq!(merged_reply("COMMAND LIST FILTERBY PATTERN L*.INFO", Resp::V2, "*0 "), "*1\r\n$9\r\nlock.info\r\n");
        let locks = merged_reply("COMMAND LIST filterby AclCat LOCK", Resp::V2, "*0 ");
        let own = LOCK_COMMANDS.iter().filter(|spec| spec.categories.contains(&"@lock")).count();
        assert!(locks.starts_with(&format!("*{own}\r\n")), "{locks}");
        let reads = merged_reply("COMMAND LIST FILTERBY ACLCAT read", Resp::V2, "*0 ");
        assert!(reads.contains("lock.position") && !reads.contains("lock.acquire"), "{reads}");
    }
}

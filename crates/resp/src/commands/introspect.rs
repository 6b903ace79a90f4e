//! Adds the `LOCK.*` commands to the upstream's `COMMAND` replies. The request always goes to the upstream, so that its errors (unknown
//! subcommand, `NOAUTH`, `NOPERM`) reach the client. The reply can be 200 KB, so it is patched instead of decoded.

use super::cursor::{MalformedReply, ReplyCursor};
use super::encode::{self, CommandInfoFormat};
use super::glob;
use super::lock_spec::{KeySpecLayout, LOCK_COMMANDS, LockSpec, find_lock_command};
use super::replication::ReplicationView;
use crate::protocol::args::encode_command;
use crate::protocol::frame::{self, Value};
use lockgate_core::domain::Resp;

/// How to serve a `COMMAND` request.
#[derive(Debug)]
pub enum IntrospectionPlan {
    /// The request does not involve `LOCK.*` and is forwarded unchanged.
    Forward,
    /// Send `request` upstream instead of the client's request, and let `merge` turn the upstream's reply into the client's.
    Rewrite { request: Vec<u8>, merge: ReplyRewriter },
}

/// Rewrites an upstream reply into the reply for the client.
#[derive(Debug)]
pub struct ReplyRewriter {
    resp_version: Resp,
    kind: ReplyRewriteKind,
}

#[derive(Debug)]
enum ReplyRewriteKind {
    /// Replaces the server addresses in an `INFO` or `ROLE` reply with the given address of Lockgate.
    HideAddresses(Box<ReplicationView>),
    /// Adds the number of `LOCK.*` commands to the upstream's `COMMAND COUNT` reply.
    Count,
    /// Appends the `LOCK.*` entries to the reply of `COMMAND` or `COMMAND INFO`.
    AllInfo,
    /// Appends the `LOCK.*` entries to the reply of `COMMAND DOCS`.
    AllDocs,
    /// Appends the names of the given `LOCK.*` commands to the reply of `COMMAND LIST`.
    List(Vec<&'static LockSpec>),
    /// For `COMMAND INFO name…`: combines the `LOCK.*` entries with the upstream's entries, in the order that the client requested.
    NamedInfo(Vec<RequestedCommand>),
    /// Like `NamedInfo`, for `COMMAND DOCS`.
    NamedDocs(Vec<RequestedCommand>),
    /// Replaces the upstream's reply with the given bytes, unless the upstream replied with an error.
    Replace(Vec<u8>),
    /// For `COMMAND GETKEYS LOCK.GUARD …`: prepends the encoded `lock` key to the keys of the guarded command. `is_padded` means that
    /// Lockgate added a dummy argument, because the upstream rejects `GETKEYS` for a command without arguments.
    GuardKeys { lock: Vec<u8>, is_padded: bool },
}

#[derive(Debug)]
enum RequestedCommand {
    Lockgate(&'static LockSpec),
    Upstream(Vec<u8>),
}

/// A command that every upstream has. It is appended to the request so that its entry reveals the server's entry format.
const FORMAT_SAMPLE_COMMAND: &[u8] = b"get";

/// Decides how to serve a `COMMAND` request. `args` includes the command name.
pub fn plan_introspection(args: &[&[u8]], resp: Resp) -> IntrospectionPlan {
    let Some(subcommand) = args.get(1) else { return plan_with_reply_rewrite(args, resp, ReplyRewriteKind::AllInfo) };
    let names = &args[2..];
    match (subcommand.to_ascii_lowercase().as_slice(), names) {
        (b"count", []) => plan_with_reply_rewrite(args, resp, ReplyRewriteKind::Count),
        (b"info", []) => plan_with_reply_rewrite(args, resp, ReplyRewriteKind::AllInfo),
        (b"docs", []) => plan_with_reply_rewrite(args, resp, ReplyRewriteKind::AllDocs),
        (b"info", _) => plan_command_info_or_docs(args, resp, ReplyRewriteKind::NamedInfo),
        (b"docs", _) => plan_command_info_or_docs(args, resp, ReplyRewriteKind::NamedDocs),
        (b"list", _) => plan_command_list(args, resp),
        (b"getkeys" | b"getkeysandflags", [name, inner @ ..]) => find_lock_command(name)
            .map_or(IntrospectionPlan::Forward, |spec| plan_command_getkeys(args, spec, inner, resp)),
        _ => IntrospectionPlan::Forward,
    }
}

fn plan_with_reply_rewrite(args: &[&[u8]], resp_version: Resp, kind: ReplyRewriteKind) -> IntrospectionPlan {
    let mut request = Vec::new();
    encode_command(args, &mut request);
    IntrospectionPlan::Rewrite { request, merge: ReplyRewriter { resp_version, kind } }
}

fn plan_command_info_or_docs(
    args: &[&[u8]],
    resp: Resp,
    kind: fn(Vec<RequestedCommand>) -> ReplyRewriteKind,
) -> IntrospectionPlan {
    let mut request = args[..2].to_vec();
    let mut requested = Vec::new();
    for name in &args[2..] {
        if let Some(spec) = find_lock_command(name) {
            requested.push(RequestedCommand::Lockgate(spec));
        } else {
            requested.push(RequestedCommand::Upstream(name.to_vec()));
            request.push(name);
        }
    }
    if request.len() == args.len() {
        return IntrospectionPlan::Forward;
    }
    request.push(FORMAT_SAMPLE_COMMAND);
    plan_with_reply_rewrite(&request, resp, kind(requested))
}

fn plan_command_list(args: &[&[u8]], resp: Resp) -> IntrospectionPlan {
    let listed: Vec<_> = LOCK_COMMANDS.iter().filter(|spec| matches_command_filter(spec, &args[2..])).collect();
    if listed.is_empty() {
        IntrospectionPlan::Forward
    } else {
        plan_with_reply_rewrite(args, resp, ReplyRewriteKind::List(listed))
    }
}

/// Whether `COMMAND LIST` with the arguments `filter` lists the command `spec`.
fn matches_command_filter(spec: &LockSpec, filter: &[&[u8]]) -> bool {
    let [keyword, kind, value] = filter else { return filter.is_empty() };
    match (keyword.to_ascii_lowercase().as_slice(), kind.to_ascii_lowercase().as_slice()) {
        (b"filterby", b"pattern") => glob::matches_ignore_case(value, spec.name.as_bytes()),
        (b"filterby", b"aclcat") => spec.categories.iter().any(|name| name.as_bytes()[1..].eq_ignore_ascii_case(value)),
        // `FILTERBY MODULE` never matches, because `LOCK.*` commands do not belong to a module.
        _ => false,
    }
}

/// Redis' `COMMAND GETKEYS` error for a wrong argument count.
const WRONG_ARG_COUNT_ERROR: &[u8] = b"-ERR Invalid number of arguments specified for command\r\n";
/// Redis' `COMMAND GETKEYS` error for a command without keys.
const NO_KEYS_ERROR: &[u8] = b"-ERR The command has no key arguments\r\n";

/// Plans `COMMAND GETKEYS` or `GETKEYSANDFLAGS` for a `LOCK.*` command. `inner` holds the arguments after that command's name.
fn plan_command_getkeys(args: &[&[u8]], spec: &LockSpec, inner: &[&[u8]], resp: Resp) -> IntrospectionPlan {
    let element = |key: &[u8], flags: &[&str]| match args[1].eq_ignore_ascii_case(b"getkeys") {
        true => Value::Bulk(key).encode(resp),
        false => Value::Array(vec![Value::Bulk(key), encode::flags_as_set(flags)]).encode(resp),
    };
    let answer = match spec.keys {
        KeySpecLayout::None => NO_KEYS_ERROR.to_vec(),
        _ if !spec.accepts_arg_count(inner.len() + 1) => WRONG_ARG_COUNT_ERROR.to_vec(),
        KeySpecLayout::First(flags) => encode_array(&[element(inner[0], flags)]),
        KeySpecLayout::Counted(flags) => match keys_after_numkeys(inner) {
            Some(keys) => encode_array(&keys.iter().map(|key| element(key, flags)).collect::<Vec<_>>()),
            None => b"-ERR Invalid arguments specified for command\r\n".to_vec(),
        },
        KeySpecLayout::FirstAndInner(flags) => {
            // Ask the upstream for the keys of the guarded command, which starts after the lock key and the fencing token.
            let mut request = [&args[..2], &inner[2..]].concat();
            let is_padded = inner.len() == 3;
            if is_padded {
                request.push(b"k");
            }
            return plan_with_reply_rewrite(
                &request,
                resp,
                ReplyRewriteKind::GuardKeys { lock: element(inner[0], flags), is_padded },
            );
        }
    };
    plan_with_reply_rewrite(&[args[0], args[1], FORMAT_SAMPLE_COMMAND, b"k"], resp, ReplyRewriteKind::Replace(answer))
}

/// Returns the keys of a `numkeys key…` argument list.
fn keys_after_numkeys<'a, 'b>(args: &'b [&'a [u8]]) -> Option<&'b [&'a [u8]]> {
    let count: usize = std::str::from_utf8(args.first()?).ok()?.parse().ok().filter(|count| *count > 0)?;
    args.get(1..count.checked_add(1)?)
}

impl ReplyRewriter {
    /// Creates a rewriter that replaces the server addresses in an `INFO` or `ROLE` reply with those of `view`. Used inside transactions.
    pub fn for_hiding_addresses(view: ReplicationView, resp_version: Resp) -> ReplyRewriter {
        ReplyRewriter { resp_version, kind: ReplyRewriteKind::HideAddresses(Box::new(view)) }
    }

    /// Converts the upstream's reply, one complete frame, into the client's. Errors and unparsable replies pass through unchanged.
    pub fn rewrite(self, upstream: Vec<u8>) -> Vec<u8> {
        if let (ReplyRewriteKind::GuardKeys { lock, .. }, NO_KEYS_ERROR) = (&self.kind, upstream.as_slice()) {
            return encode_array(std::slice::from_ref(lock));
        }
        if matches!(upstream.first(), None | Some(b'-' | b'!')) {
            return upstream;
        }
        let resp = self.resp_version;
        let merged = match self.kind {
            ReplyRewriteKind::HideAddresses(view) => return view.rewrite_reply(upstream),
            ReplyRewriteKind::Count => {
                let count = ReplyCursor::new(&upstream).read_int();
                count.map(|count| Value::Integer(count + LOCK_COMMANDS.len() as i64).encode(resp))
            }
            ReplyRewriteKind::AllInfo => append_lock_command_info(&upstream, resp),
            ReplyRewriteKind::AllDocs => append_lock_command_docs(&upstream, resp),
            ReplyRewriteKind::List(listed) => split_reply_elements(&upstream).map(|mut names| {
                names.extend(listed.iter().map(|spec| Value::bulk(spec.name).encode(resp)));
                encode_array(&names)
            }),
            ReplyRewriteKind::NamedInfo(requested) => merge_requested_command_info(&upstream, &requested, resp),
            ReplyRewriteKind::NamedDocs(requested) => merge_requested_command_docs(&upstream, &requested, resp),
            ReplyRewriteKind::Replace(answer) => Ok(answer),
            ReplyRewriteKind::GuardKeys { is_padded: true, .. } => Ok(WRONG_ARG_COUNT_ERROR.to_vec()),
            ReplyRewriteKind::GuardKeys { lock, .. } => {
                split_reply_elements(&upstream).map(|keys| encode_array(&[vec![lock], keys].concat()))
            }
        };
        merged.unwrap_or(upstream)
    }
}

/// Splits an aggregate into its encoded elements.
fn split_reply_elements(reply: &[u8]) -> Result<Vec<Vec<u8>>, MalformedReply> {
    let mut cursor = ReplyCursor::new(reply);
    (0..cursor.read_aggregate_len()?).map(|_| cursor.read_raw_value().map(<[u8]>::to_vec)).collect()
}

/// Joins encoded elements into an array.
fn encode_array(elements: &[Vec<u8>]) -> Vec<u8> {
    let mut header = Vec::new();
    frame::write_array_header(elements.len(), &mut header);
    [header, elements.concat()].concat()
}

fn append_lock_command_info(upstream: &[u8], resp: Resp) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = ReplyCursor::new(upstream);
    let count = cursor.read_aggregate_len()?;
    if count == 0 {
        // Redis 6.2 returns an empty list for `COMMAND INFO` without names.
        return Ok(upstream.to_vec());
    }
    let entries = &upstream[cursor.position()..];
    let mut reply = Vec::new();
    let format = CommandInfoFormat::from_info_entries(resp, entries, count)?;
    frame::write_array_header(count + LOCK_COMMANDS.len(), &mut reply);
    reply.extend_from_slice(entries);
    LOCK_COMMANDS.iter().for_each(|spec| reply.extend(encode::command_info_entry(spec, format)));
    Ok(reply)
}

fn append_lock_command_docs(upstream: &[u8], resp: Resp) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = ReplyCursor::new(upstream);
    let count = cursor.read_aggregate_len()? / 2;
    let entries = &upstream[cursor.position()..];
    let mut reply = Vec::new();
    let format = CommandInfoFormat::from_docs_reply(resp, entries);
    frame::write_map_header(resp, count + LOCK_COMMANDS.len(), &mut reply);
    reply.extend_from_slice(entries);
    LOCK_COMMANDS.iter().for_each(|spec| reply.extend(encode::command_docs_entry(spec, format)));
    Ok(reply)
}

/// Builds a `COMMAND INFO` reply with one entry per requested name, and nil for unknown names.
fn merge_requested_command_info(
    upstream: &[u8],
    requested: &[RequestedCommand],
    resp: Resp,
) -> Result<Vec<u8>, MalformedReply> {
    let mut from_upstream = split_reply_elements(upstream)?;
    let expected = requested.iter().filter(|command| matches!(command, RequestedCommand::Upstream(_))).count();
    let sample = from_upstream.pop().filter(|_| from_upstream.len() == expected).ok_or(MalformedReply { offset: 0 })?;
    // The extra entry that was requested to detect the format is nil if the server has renamed or disabled `GET`.
    let format =
        CommandInfoFormat::from_info_entries(resp, &sample, 1).unwrap_or(CommandInfoFormat::for_newest_server(resp));
    let mut from_upstream = from_upstream.into_iter();
    let entries = requested.iter().map(|command| match command {
        RequestedCommand::Lockgate(spec) => encode::command_info_entry(spec, format),
        RequestedCommand::Upstream(_) => from_upstream.next().unwrap_or_default(),
    });
    Ok(encode_array(&entries.collect::<Vec<_>>()))
}

/// Builds a `COMMAND DOCS` reply in request order, omitting unknown names.
fn merge_requested_command_docs(
    upstream: &[u8],
    requested: &[RequestedCommand],
    resp: Resp,
) -> Result<Vec<u8>, MalformedReply> {
    let mut cursor = ReplyCursor::new(upstream);
    let mut from_upstream = Vec::new();
    for _ in 0..cursor.read_aggregate_len()? / 2 {
        let from = cursor.position();
        let name = cursor.read_text()?;
        cursor.skip_value()?;
        from_upstream.push((name, &upstream[from..cursor.position()]));
    }
    let sample = from_upstream.pop_if(|(name, _)| name.eq_ignore_ascii_case(FORMAT_SAMPLE_COMMAND));
    let format = sample.map_or(CommandInfoFormat::for_newest_server(resp), |(_, sample)| {
        CommandInfoFormat::from_docs_reply(resp, sample)
    });
    let mut from_upstream = from_upstream.into_iter().peekable();
    let mut entries = Vec::new();
    for command in requested {
        match command {
            RequestedCommand::Lockgate(spec) => entries.push(encode::command_docs_entry(spec, format)),
            RequestedCommand::Upstream(wanted) => {
                let entry = from_upstream.next_if(|(name, _)| name.eq_ignore_ascii_case(wanted));
                entries.extend(entry.map(|(_, entry)| entry.to_vec()));
            }
        }
    }
    // Append the remaining entries. They belong to renamed commands, which the upstream lists under their original names.
    entries.extend(from_upstream.map(|(_, entry)| entry.to_vec()));
    let mut header = Vec::new();
    frame::write_map_header(resp, entries.len(), &mut header);
    Ok([header, entries.concat()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged_reply(line: &str, resp: Resp, upstream: &str) -> String {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let IntrospectionPlan::Rewrite { merge, .. } = plan_introspection(&args, resp) else {
            panic!("'{line}' is forwarded")
        };
        String::from_utf8(merge.rewrite(upstream.replace(' ', "\r\n").into_bytes())).expect("text")
    }

    fn is_forwarded(line: &str) -> bool {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        matches!(plan_introspection(&args, Resp::V2), IntrospectionPlan::Forward)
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
        let IntrospectionPlan::Rewrite { request, .. } = plan_introspection(&args, Resp::V2) else {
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
        let IntrospectionPlan::Rewrite { request, .. } = plan_introspection(&args, Resp::V2) else {
            panic!("unexpectedly forwarded")
        };
        assert!(request.starts_with(b"*7\r\n$7\r\nCOMMAND\r\n$7\r\nGETKEYS\r\n$4\r\nmset\r\n"));
        let lone = merged_reply("COMMAND GETKEYS lock.guard K 7 get", Resp::V2, "*1 $1 k ");
        assert_eq!(lone.as_bytes(), WRONG_ARG_COUNT_ERROR);
        let from_upstream = "*2 $1 a $1 b ";
        assert_eq!(merged_reply(guard, Resp::V2, from_upstream), "*3\r\n$1\r\nK\r\n$1\r\na\r\n$1\r\nb\r\n");
        let IntrospectionPlan::Rewrite { merge, .. } = plan_introspection(&args, Resp::V2) else {
            panic!("unexpectedly forwarded")
        };
        assert_eq!(merge.rewrite(NO_KEYS_ERROR.to_vec()), b"*1\r\n$1\r\nK\r\n");
        let IntrospectionPlan::Rewrite { merge, .. } = plan_introspection(&args, Resp::V2) else {
            panic!("unexpectedly forwarded")
        };
        assert_eq!(
            merge.rewrite(b"-ERR Invalid command specified\r\n".to_vec()),
            b"-ERR Invalid command specified\r\n"
        );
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

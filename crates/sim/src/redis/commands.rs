//! What a server knows about a command before it runs it. Names are in upper case.

use super::server::parse_integer;

/// The keys among a command's arguments.
pub fn keys_of<'a, A: AsRef<[u8]>>(name: &[u8], args: &'a [A]) -> Vec<&'a [u8]> {
    let all = args.iter().map(AsRef::as_ref);
    match name {
        b"MGET" | b"EXISTS" | b"DEL" | b"UNLINK" | b"WATCH" => all.collect(),
        b"MSETNX" => all.step_by(2).collect(),
        b"EVAL" | b"EVALSHA" => {
            let count = args.get(1).and_then(|count| usize::try_from(parse_integer(count.as_ref())?).ok());
            all.skip(2).take(count.unwrap_or(0)).collect()
        }
        b"GET" | b"STRLEN" | b"GETRANGE" | b"PTTL" | b"TYPE" | b"HGET" | b"HGETALL" | b"HEXISTS" | b"HLEN"
        | b"HRANDFIELD" | b"ZCARD" | b"ZSCORE" | b"ZRANGE" => all.take(1).collect(),
        _ if is_write(name) && !name.starts_with(b"FLUSH") => all.take(1).collect(),
        _ => Vec::new(),
    }
}

pub fn is_write(name: &[u8]) -> bool {
    needs_memory(name)
        || matches!(
            name,
            b"DEL" | b"UNLINK" | b"PEXPIRE" | b"EXPIRE" | b"PERSIST" | b"HDEL" | b"ZREM" | b"FLUSHALL" | b"FLUSHDB"
        )
}

/// Whether a server at `maxmemory` refuses the command.
pub fn needs_memory(name: &[u8]) -> bool {
    matches!(name, b"SET" | b"SETNX" | b"MSETNX" | b"INCR" | b"APPEND" | b"HSET" | b"HSETNX" | b"HINCRBY" | b"ZADD")
}

//! Runs scripts unmodified in Lua 5.1, the version that Redis embeds.

use std::cell::RefCell;
use std::io::Write;
use std::rc::Rc;

use mlua::{Function, Lua, MultiValue, Table, Value};

use super::reply::Reply;
use lockgate_core::domain::FastMap;

thread_local! {
    /// Scripts keep no state in the interpreter, so all simulations on a thread share one.
    static ENGINE: Rc<Engine> = Rc::new(Engine::new().expect("Lua starts"));
}

struct Engine {
    lua: Lua,
    /// The global `redis`.
    redis: Table,
    compiled: RefCell<FastMap<String, Function>>,
    /// A simulated server gets the same long scripts again after each restart, and SHA1 is slow.
    digests: RefCell<FastMap<Vec<u8>, String>>,
}

/// The SHA1 digest of a script, in hexadecimal.
pub fn digest_of(text: &[u8]) -> String {
    ENGINE.with(|engine| {
        let known = engine.digests.borrow().get(text).cloned();
        known.unwrap_or_else(|| engine.digests.borrow_mut().entry(text.to_vec()).or_insert(sha1_hex(text)).clone())
    })
}

fn sha1_hex(text: &[u8]) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

/// Runs the script `text` with these KEYS and ARGV, caching it by `digest`. `call` executes the script's Redis commands.
pub fn run(
    digest: &str,
    text: &[u8],
    (keys, args): (&[&[u8]], &[&[u8]]),
    call: &mut dyn FnMut(&[&[u8]]) -> Reply,
) -> Reply {
    let engine = ENGINE.with(Rc::clone);
    match engine.run(digest, text, (keys, args), call) {
        Ok(reply) => reply,
        Err(error) => {
            let first = error.to_string().lines().next().unwrap_or_default().replacen("runtime error: ", "", 1);
            let code = first.split(' ').next().unwrap_or_default();
            let has_code = !code.is_empty() && code.bytes().all(|byte| byte.is_ascii_uppercase());
            Reply::Error(format!("{}{first} script: {digest}", if has_code { "" } else { "ERR " }))
        }
    }
}

impl Engine {
    fn new() -> mlua::Result<Engine> {
        let lua = Lua::new();
        let redis = lua.create_table()?;
        let sha1hex = |_: &Lua, value: Value| {
            let mut text = Vec::new();
            append_arg(&value, &mut text).map(|()| sha1_hex(&text))
        };
        redis.raw_set("sha1hex", lua.create_function(sha1hex)?)?;
        // The model has no ACL.
        redis.raw_set("acl_check_cmd", lua.create_function(|_, ()| Ok(true))?)?;
        lua.globals().raw_set("redis", &redis)?;
        Ok(Engine { lua, redis, compiled: RefCell::default(), digests: RefCell::default() })
    }

    fn run(
        &self,
        digest: &str,
        text: &[u8],
        (keys, args): (&[&[u8]], &[&[u8]]),
        call: &mut dyn FnMut(&[&[u8]]) -> Reply,
    ) -> mlua::Result<Reply> {
        let lua = &self.lua;
        let cached = self.compiled.borrow().get(digest).cloned();
        let function = match cached {
            Some(function) => function,
            None => {
                // The model ignores a script's flags, so their line becomes a comment.
                let comment: &[u8] = if text.starts_with(b"#!") { b"--" } else { b"" };
                let function = lua.load([comment, text].concat()).into_function()?;
                self.compiled.borrow_mut().insert(digest.to_owned(), function.clone());
                function
            }
        };
        let strings = |all: &[&[u8]]| {
            let table = lua.create_table_with_capacity(all.len(), 0)?;
            for one in all {
                table.raw_push(lua.create_string(one)?)?;
            }
            Ok::<_, mlua::Error>(table)
        };
        let globals = lua.globals();
        globals.raw_set("KEYS", strings(keys)?)?;
        globals.raw_set("ARGV", strings(args)?)?;
        let call = &RefCell::new(call);
        lua.scope(|scope| {
            for (name, raises) in [("call", true), ("pcall", false)] {
                let redis_call = scope.create_function(move |lua, words: MultiValue| {
                    let mut bytes = Vec::with_capacity(256);
                    let mut ranges = Vec::with_capacity(words.len());
                    for word in &words {
                        let start = bytes.len();
                        append_arg(word, &mut bytes)?;
                        ranges.push(start..bytes.len());
                    }
                    let words: Vec<&[u8]> = ranges.into_iter().map(|range| &bytes[range]).collect();
                    match (call.borrow_mut())(&words) {
                        Reply::Error(line) if raises => Err(mlua::Error::runtime(line)),
                        reply => to_lua(lua, &reply),
                    }
                })?;
                self.redis.raw_set(name, redis_call)?;
            }
            let returned: Value = function.call(())?;
            from_lua(&returned)
        })
    }
}

/// Converts a Lua string or number to a command argument, as Redis does.
fn append_arg(value: &Value, out: &mut Vec<u8>) -> mlua::Result<()> {
    match value {
        Value::String(text) => out.extend_from_slice(&text.as_bytes()),
        Value::Integer(number) => write!(out, "{number}")?,
        Value::Number(number) if number.fract() == 0.0 && number.abs() < 1e17 => write!(out, "{}", *number as i64)?,
        Value::Number(number) => write!(out, "{number}")?,
        _ => return Err(mlua::Error::runtime("ERR Lua redis lib command arguments must be strings or integers")),
    }
    Ok(())
}

fn to_lua(lua: &Lua, reply: &Reply) -> mlua::Result<Value> {
    let table = |name: &str, text: &str| {
        let table = lua.create_table()?;
        table.raw_set(name, text)?;
        Ok::<_, mlua::Error>(Value::Table(table))
    };
    Ok(match reply {
        Reply::Simple(text) => table("ok", text)?,
        Reply::Error(line) => table("err", line)?,
        Reply::Integer(number) => Value::Number(*number as f64),
        Reply::Bulk(bytes) => Value::String(lua.create_string(bytes)?),
        Reply::Text(text) => Value::String(lua.create_string(text)?),
        Reply::Nil => Value::Boolean(false),
        Reply::Array(items) | Reply::Map(items) => {
            let table = lua.create_table_with_capacity(items.len(), 0)?;
            for item in items {
                table.raw_push(to_lua(lua, item)?)?;
            }
            Value::Table(table)
        }
    })
}

/// Converts a script's result by the rules of `EVAL`: numbers are truncated, `false` becomes nil, and an array ends at the first nil.
fn from_lua(value: &Value) -> mlua::Result<Reply> {
    Ok(match value {
        Value::String(text) => Reply::Bulk(text.as_bytes().to_vec()),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) => Reply::Integer(*number as i64),
        Value::Boolean(true) => Reply::Integer(1),
        Value::Table(table) => {
            if let Value::String(line) = table.raw_get::<Value>("err")? {
                return Ok(Reply::Error(line.to_string_lossy().to_string()));
            }
            if let Value::String(text) = table.raw_get::<Value>("ok")? {
                return Ok(Reply::Simple(text.to_string_lossy().to_string()));
            }
            let mut items = Vec::new();
            for at in 1.. {
                match table.raw_get::<Value>(at)? {
                    Value::Nil => break,
                    item => items.push(from_lua(&item)?),
                }
            }
            Reply::Array(items)
        }
        _ => Reply::Nil,
    })
}

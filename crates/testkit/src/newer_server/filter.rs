//! Replaces each newer command by an older one, and some of the replies. A link that subscribes gets no replaced reply.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use super::command_table::{array, bulk, words};
use crate::relay::{Direction, Filter, Link, replace_frames};
use crate::reply::Reply;
use crate::wire::{Wire, command};

/// The request that the server gets, and the reply that replaces its own.
type Substitute = (Vec<u8>, Option<Vec<u8>>);

pub(super) struct NewerCommands {
    server: SocketAddr,
    command_table: Arc<Vec<u8>>,
    state: Mutex<LinkState>,
    incomplete_request: Mutex<Vec<u8>>,
    incomplete_reply: Mutex<Vec<u8>>,
}

#[derive(Default)]
struct LinkState {
    request_count: u64,
    reply_count: u64,
    /// By the number of their request.
    replaced_replies: HashMap<u64, Vec<u8>>,
    fieldsets: HashMap<String, Vec<String>>,
}

impl NewerCommands {
    pub fn new(server: SocketAddr, command_table: Arc<Vec<u8>>) -> Self {
        Self {
            server,
            command_table,
            state: Mutex::default(),
            incomplete_request: Mutex::default(),
            incomplete_reply: Mutex::default(),
        }
    }

    fn substitute(&self, state: &mut LinkState, args: &[&str]) -> Option<Substitute> {
        let answer = |reply: Vec<u8>| Some((command(&["PING"]), Some(reply)));
        let run = |args: &[&str]| Some((command(args), None));
        match args {
            ["COMMAND"] => answer(self.command_table.to_vec()),
            ["COMMAND", "GETKEYSANDFLAGS", "LOOKUP", .., key] => {
                answer(array([array([bulk(key), words("RO access")])]).into_bytes())
            }
            ["LOOKUP", .., key] => run(&["GET", key]),
            ["LARGESTSHARD"] => run(&["DBSIZE"]),
            ["COUNTKEYS", keys @ ..] => run(&[&["EXISTS"], keys].concat()),
            ["EXEC", conditions @ ..] if !conditions.is_empty() => match self.check(conditions) {
                Ok(()) => run(&["EXEC"]),
                Err(reply) => Some((command(&["DISCARD"]), Some(reply))),
            },
            ["HIMPORT", "PREPARE", name, fields @ ..] => {
                state.fieldsets.insert(name.to_string(), fields.iter().map(ToString::to_string).collect());
                run(&["EVAL", "return redis.status_reply('OK')", "0"])
            }
            ["HIMPORT", "DISCARD", name] => {
                run(&["EVAL", &format!("return {}", u8::from(state.fieldsets.remove(*name).is_some())), "0"])
            }
            ["HIMPORT", "SET", key, name, values @ ..] => {
                let Some(fields) = state.fieldsets.get(*name) else {
                    return run(&["EVAL", "return redis.error_reply('ERR no such fieldset')", "1", key]);
                };
                let script = "redis.call('hset', KEYS[1], unpack(ARGV)) return redis.status_reply('OK')";
                let pairs = fields.iter().zip(values).flat_map(|(field, value)| [field.as_str(), value]);
                run(&["EVAL", script, "1", key].into_iter().chain(pairs).collect::<Vec<_>>())
            }
            ["RESET"] => {
                state.fieldsets.clear();
                None
            }
            _ => None,
        }
    }

    /// Tests the conditions of an `EXEC` on another connection. The error is the reply to that `EXEC`.
    fn check(&self, conditions: &[&str]) -> Result<(), Vec<u8>> {
        let get = |key: &str| {
            let reply = Wire::connect(self.server).call(&["GET", key]);
            if reply.starts_with(b"-") { Err(reply) } else { Ok(Reply::parse(&reply)) }
        };
        let (is_met, rest) = match conditions {
            [] => return Ok(()),
            ["IFEQ", key, value, rest @ ..] => (get(key)? == Reply::bulk(value), rest),
            ["NX", key, rest @ ..] => (get(key)? == Reply::Nil, rest),
            ["XX", key, rest @ ..] => (get(key)? != Reply::Nil, rest),
            _ => {
                return Err(b"-EXECABORT Transaction discarded because of: invalid check condition syntax\r\n".to_vec());
            }
        };
        if is_met { self.check(rest) } else { Err(b"*-1\r\n".to_vec()) }
    }
}

impl Filter for NewerCommands {
    fn forward_requests(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        let requests = replace_frames(&mut self.incomplete_request.lock().unwrap(), bytes, |request| {
            let state = &mut *self.state.lock().unwrap();
            state.request_count += 1;
            let args: Vec<String> = Reply::parse(request).items().iter().map(Reply::text).collect();
            let (request, reply) = self.substitute(state, &args.iter().map(String::as_str).collect::<Vec<_>>())?;
            state.replaced_replies.extend(reply.map(|reply| (state.request_count, reply)));
            Some(request)
        });
        link.send(Direction::ToTarget, &requests)
    }

    fn forward_replies(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        let replies = replace_frames(&mut self.incomplete_reply.lock().unwrap(), bytes, |reply| {
            let state = &mut *self.state.lock().unwrap();
            state.reply_count += u64::from(!reply.starts_with(b">"));
            state.replaced_replies.remove(&state.reply_count)
        });
        link.send(Direction::FromTarget, &replies)
    }
}

//! A script that only reads is answered during `CLIENT PAUSE WRITE`, as on Redis, although the reads around it concern a lock.

use super::*;

const IS_MINE: &str = "#!lua flags=no-writes\nreturn redis.call('get', KEYS[1]) == ARGV[1] and 1 or 0";
const LIBRARY: &str = "#!lua name=locks\nredis.register_function{function_name = 'is_mine', flags = {'no-writes'}, \
    callback = function(keys, args) return redis.call('get', keys[1]) == args[1] and 1 or 0 end}";

#[test]
fn a_script_without_writes_does_not_wait_for_the_end_of_a_pause() {
    let fixture = two_nodes("lock_keys = [{ match = 'lock:*' }, { match = '*', fair = true }]");
    detect(&fixture.nodes, "order:0", "order:*");
    let mut direct = fixture.server.wire();
    let digest = Reply::parse(&direct.call(&["SCRIPT", "LOAD", IS_MINE])).text();
    direct.call(&["FUNCTION", "LOAD", LIBRARY]);
    let keys = ["lock:1", "order:1", "undetected"];
    for (node, key) in [1, 0, 0].into_iter().zip(keys) {
        assert_eq!(fixture.client(node).run(&set_nx(key, "first")), ok());
    }
    for mut pauser in [fixture.server.wire(), fixture.client(0)] {
        assert_eq!(pauser.run("CLIENT PAUSE 600000 WRITE"), ok());
        for mut client in [fixture.client(0), fixture.client(1)] {
            for (command, name) in [("EVAL", IS_MINE), ("EVALSHA", &digest), ("FCALL", "is_mine")] {
                for key in keys {
                    assert_eq!(client.call(&[command, name, "1", key, &token("first")]), b":1\r\n", "{command} {key}");
                }
            }
        }
        assert_eq!(pauser.run("CLIENT UNPAUSE"), ok());
    }
}

/// The lease loses time between the reads around a slow script, which is no sign of a write.
#[test]
fn a_slow_script_without_writes_does_not_wait_either() {
    const SLOW: &str = "#!lua flags=no-writes\n\
        local function now() local time = redis.call('time') return time[1] * 1000 + time[2] / 1000 end \
        local start = now() while now() < start + 200 do end return redis.call('get', KEYS[1])";
    let fixture = two_nodes("lock_keys = [{ match = 'lock:*' }]");
    let mut client = fixture.client(0);
    assert_eq!(client.run(&set_nx("lock:1", "first")), ok());
    assert_eq!(client.run("CLIENT PAUSE 600000 WRITE"), ok());
    assert_eq!(Reply::parse(&client.call(&["EVAL", SLOW, "1", "lock:1"])), Reply::bulk(token("first")));
    assert_eq!(client.run("CLIENT UNPAUSE"), ok());
}

"""The kinds of traffic that applications send. Each gives the writes of one client, whose keys share the hash tag `tag`."""

import hashlib
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from harness.nodes import RELEASE_SCRIPT
from servers.wire import Word, request

Command = Sequence[Word]
# The bytes of one write, and the number of replies to wait for.
Step = tuple[str, int]

LIMITER_SCRIPT = "local count = redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], ARGV[1]) return count"
SCRIPTS = (LIMITER_SCRIPT, RELEASE_SCRIPT)
VALUE = "v" * 200
LARGE_VALUE = "v" * 100_000


@dataclass(frozen=True)
class Kind:
    name: str
    steps: Callable[[str], list[Step]]
    goal: float = 1.0
    opening: Callable[[str], list[Step]] = lambda _: []
    reconnects: bool = False


def write(*commands: Command) -> Step:
    return b"".join(request(*command) for command in commands).decode(), len(commands)


def one_by_one(*commands: Command) -> list[Step]:
    return [write(command) for command in commands]


def _call(script: str, key: str, *arguments: Word) -> Command:
    return ("EVALSHA", hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest(), 1, key, *arguments)


def _counter(tag: str) -> list[Command]:
    return [("MULTI",), ("INCR", f"hits:{tag}"), ("EXPIRE", f"hits:{tag}", 60), ("EXEC",)]


def _long_transaction(tag: str) -> list[Step]:
    return [write(("MULTI",), *(("HSET", f"user:{tag}:{number}", "name", "ann") for number in range(100)), ("EXEC",))]


def _check_and_set(tag: str) -> list[Step]:
    key = f"account:{tag}"
    return [*one_by_one(("WATCH", key), ("GET", key)), write(("MULTI",), ("SET", key, 100), ("EXEC",))]


def _stream(tag: str) -> list[Step]:
    key = f"events:{tag}"
    return one_by_one(("XADD", key, "MAXLEN", 1, "*", "kind", "click"), ("XREAD", "BLOCK", 1000, "STREAMS", key, 0))


def _library_locks(tag: str) -> list[list[Command]]:
    tokens = {f"lock:{tag}:{number}": uuid.uuid4().hex for number in range(20)}
    takes = (command for key, token in tokens.items() for command in (("SET", key, token, "NX", "PX", 30_000), ("GET", f"data:{key}:value")))
    releases = (command for key, token in tokens.items() for command in (("SET", f"data:{key}:value", 1), _call(RELEASE_SCRIPT, key, token)))
    return [list(takes), list(releases)]


def _whole_sections(tag: str) -> list[Step]:
    takes, releases = _library_locks(tag)
    return [write(*(command for at in range(0, len(takes), 2) for command in (*takes[at : at + 2], *releases[at : at + 2])))]


def _sessions(tag: str) -> list[Step]:
    key = f"session:{tag}"
    return one_by_one(("HSET", key, "user", "ann", "cart", VALUE), ("EXPIRE", key, 3600), ("HGETALL", key), ("DEL", key))


def _cache(tag: str) -> list[Step]:
    return one_by_one(("SET", f"cache:{tag}", VALUE, "EX", 60), ("GET", f"cache:{tag}"))


def _named_connection(tag: str) -> list[Step]:
    return [*one_by_one(("HELLO", 3), ("CLIENT", "SETNAME", "web"), ("SELECT", 0)), *_cache(tag)]


KINDS = [
    Kind("`SET` and `GET`", _cache),
    Kind("a hash with an expiry", _sessions),
    Kind("`SET NX` on data", lambda tag: one_by_one(("SET", f"page:{tag}", "<p>cached</p>", "NX", "EX", 60), ("DEL", f"page:{tag}"))),
    Kind("`MSET` and `MGET` of 10", lambda tag: one_by_one(
        ("MSET", *(word for number in range(10) for word in (f"item:{tag}:{number}", VALUE))), ("MGET", *(f"item:{tag}:{number}" for number in range(10)))
    )),
    Kind("a pipeline of 100", lambda tag: [write(*(("SET", f"row:{tag}:{number}", number) for number in range(100)))]),
    Kind("values of 100 KB", lambda tag: one_by_one(("SET", f"blob:{tag}", LARGE_VALUE), ("GET", f"blob:{tag}"))),
    Kind("a script on data", lambda tag: one_by_one(_call(LIMITER_SCRIPT, f"rate:{tag}", 60_000))),
    Kind("commands and a script in one write", lambda tag: [write(("GET", f"plan:{tag}"), _call(LIMITER_SCRIPT, f"rate:{tag}", 60_000), ("INCR", f"hits:{tag}"))]),
    Kind("a transaction in one write", lambda tag: [write(*_counter(tag))], 1.2),
    Kind("a transaction of 100", _long_transaction),
    Kind("a transaction, command by command", lambda tag: one_by_one(*_counter(tag)), 0.9),
    Kind("`WATCH`, `GET`, a transaction", _check_and_set, 0.9),
    Kind("`LPUSH`, `BRPOP`", lambda tag: one_by_one(("LPUSH", f"jobs:{tag}", VALUE), ("BRPOP", f"jobs:{tag}", 1)), 0.9),
    Kind("`XADD`, `XREAD BLOCK`", _stream, 0.9),
    Kind("`PUBLISH` to a subscriber", lambda tag: [(write(("PUBLISH", f"news:{tag}", VALUE))[0], 2)], 0.9,
         lambda tag: one_by_one(("HELLO", 3), ("SUBSCRIBE", f"news:{tag}"))),
    Kind("with client-side caching", lambda tag: one_by_one(("GET", f"config:{tag}")), 0.9,
         lambda _: one_by_one(("HELLO", 3), ("CLIENT", "TRACKING", "ON"))),
    Kind("20 library locks and their data", lambda tag: [write(*commands) for commands in _library_locks(tag)], 0.9),
    Kind("the same in one write", _whole_sections, 0.8),
    Kind("the same locks, command by command", lambda tag: [write(command) for commands in _library_locks(tag) for command in commands], 0.9),
    Kind("a connection for each request", _cache, reconnects=True),
    Kind("the same with `HELLO` and a name", _named_connection, 0.9, reconnects=True),
]

"""How a library and a native client take and release a free lock. Each lock has a key and a token of its own."""

import itertools
from collections.abc import Callable

from data_figures.nodes import FAIR, new_token
from instruction_budgets.paths import LEASE, RELEASE_DIGEST, RELEASE_SCRIPT
from side_by_side.servers import Target, request

from .closed_loops import Exchange
from .wire import Client

# Returns the acquire and the release of a new lock.
NewLock = Callable[[], tuple[Exchange, Exchange]]

_ids = itertools.count(1)


def of_library() -> tuple[Exchange, Exchange]:
    key = FAIR.lock_key % next(_ids)
    token = new_token()
    return (request(b"SET", key, token, b"NX", b"PX", LEASE), b"+OK"), (request(b"EVALSHA", RELEASE_DIGEST, b"1", key, token), b":1")


def native() -> tuple[Exchange, Exchange]:
    key = b"deploy:%d" % next(_ids)
    owner = new_token()
    return (request(b"LOCK.ACQUIRE", key, owner, b"TTL", LEASE, b"WAIT", b"10000"), b":"), (request(b"LOCK.RELEASE", key, owner), b":1")


def connect(target: Target) -> Client:
    """Connects, and loads the release script as a library does."""
    client = Client(target)
    client.text(b"SCRIPT", b"LOAD", RELEASE_SCRIPT)
    return client

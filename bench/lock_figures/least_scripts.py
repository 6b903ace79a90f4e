"""The least that a fenced lock with a queue can cost Redis: scripts that handle no error and no contention, and get every value ready-made."""

import hashlib
from collections.abc import Iterator

from data_figures.nodes import new_token
from instruction_budgets.paths import LEASE
from side_by_side.servers import request

from .closed_loops import Exchange
from .wire import Client

# Each looks at the queues, and reads the clock by which two nodes order their leases.
_START = b"""
local keys, values, call, count = KEYS, ARGV, redis.call, #ARGV
if call('EXISTS', unpack(keys, count + 1, 2 * count)) > 0 then return 0 end
local time = call('TIME')
"""
_ACQUIRE = _START + b"""
call('SET', keys[#keys], time[1], 'GET')
for at = 1, count do call('SET', keys[at], values[at], 'NX', 'PX', '%s') end
return 1
""" % LEASE
_RELEASE = _START + b"""
for at = 1, count do if call('GET', keys[at]) ~= values[at] then return 0 end end
call('DEL', unpack(keys, 1, count))
return 1
"""
# For a cluster. It names the other keys of the slot itself, because redis-benchmark cannot repeat a random number.
SINGLE_ACQUIRE = b"""
local key, call = KEYS[1], redis.call
if call('EXISTS', key, 'q:{' .. key .. '}') > 0 then return 0 end
call('SET', 'fence:{' .. key .. '}', call('TIME')[1], 'GET')
call('SET', key, ARGV[1], 'PX', '%s')
return 1
""" % LEASE
SINGLE_ACQUIRE_DIGEST = hashlib.sha1(SINGLE_ACQUIRE, usedforsecurity=False).hexdigest()
# What follows the owner in a lock's value.
_VALUE_TAIL = b"\x1f1763740000000123\x1f1\x1f1763740000456\x1fweb1-5f0c2a9e:md2k9a1q0b\x1f"


def exchanges(client: Client, locks: int, batch_size: int) -> Iterator[Exchange]:
    """Loads the scripts, and returns the calls that take and release `locks` locks in batches."""
    digests = [client.text(b"SCRIPT", b"LOAD", script) for script in (_ACQUIRE, _RELEASE)]
    calls = []
    for first in range(0, locks, batch_size):
        names = [b"deploy:%d" % number for number in range(first, min(first + batch_size, locks))]
        keys = [*names, *(b"lockgate:q:" + name for name in names), b"least:fence"]
        values = [new_token() + _VALUE_TAIL for _ in names]
        calls += [(request(b"EVALSHA", digest, b"%d" % len(keys), *keys, *values), b":1") for digest in digests]
    return iter(calls)

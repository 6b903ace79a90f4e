"""A cache in the manner of rueidisaside: a placeholder locks the key until a script replaces it with the cached value.

The nodes may list a key while it has a placeholder, so only the cached values are canaries.
"""

import json

from . import canaries
from .traffic import HOUR_S, run_script

KEYS = [f"aside:{number}" for number in range(8)]
LEASE_MS = HOUR_S * 1000

TAKE = """if redis.call("SET", KEYS[1], ARGV[1], "NX", "PX", ARGV[2]) then return nil else return redis.call("GET", KEYS[1]) end"""
FILL = """if redis.call("GET",KEYS[1]) == ARGV[1] then return redis.call("SET",KEYS[1],ARGV[2],"PX",ARGV[3]) else return 0 end"""
GIVE_UP = """if redis.call("GET",KEYS[1]) == ARGV[1] then return redis.call("DEL",KEYS[1]) else return 0 end"""


def cache_aside(client, other, random):
    """An operation like those of `traffic`. It leaves no placeholder behind."""
    placeholder = _placeholder(random)
    # Giving up is a release by token, from which the nodes detect the family.
    values = [None, *_values(random)]
    for key, value in zip(random.sample(KEYS, len(values)), values, strict=True):
        yield client.delete(key)
        yield run_script(client, TAKE, [key], placeholder, LEASE_MS)
        if random.random() < 0.3:
            yield run_script(other, TAKE, [key], _placeholder(random), LEASE_MS)
        finisher = random.choice([client, other])
        if value is None:
            yield run_script(finisher, GIVE_UP, [key], placeholder)
            continue
        yield run_script(finisher, FILL, [key], placeholder, value, LEASE_MS)
        if random.random() < 0.3:
            # A client that has missed the cache just before it was filled.
            yield run_script(other, TAKE, [key], _placeholder(random), LEASE_MS)
        yield other.get(key)


def _placeholder(random):
    return f"rueidisid:{random.getrandbits(96):024x}"


def _values(random):
    """One as long as a token, one too short or too long for a token, and one that a node forwards in parts."""
    text = canaries.text(random)
    values = [json.dumps({"name": text}), random.choice(["canary", text * 100]), text * 5000]
    return random.sample(values, len(values))

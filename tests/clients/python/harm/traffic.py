"""What applications do with data.

An operation gets two clients and a source of randomness, and yields its replies. It runs once for each side, with the same seed.
"""

import json

import redis

from . import canaries

HOUR_S = 3600
# No key expires during a run.
TTLS_S = [HOUR_S, 3 * HOUR_S, 24 * HOUR_S, 30 * 24 * HOUR_S]

COUNT = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end
return count"""
COMPARE_AND_SET = """
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2], 'KEEPTTL')
return 1"""
COMPARE_AND_DELETE = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
PUT_FIELD = "local old = redis.call('HGET', KEYS[1], ARGV[1]) redis.call('HSET', KEYS[1], ARGV[1], ARGV[2]) return old"
REMOVE_FIELD = "local old = redis.call('HGET', KEYS[1], ARGV[1]) redis.call('HDEL', KEYS[1], ARGV[1]) return old"
PUT_MEMBER = "return redis.call('ZADD', KEYS[1], ARGV[2], ARGV[1])"
REMOVE_MEMBER = "return redis.call('ZREM', KEYS[1], ARGV[1])"


def run_script(client, script, keys, *arguments):
    return client.register_script(script)(keys, arguments)


def _key(family, random):
    """Each family has few keys, so that operations meet."""
    return canaries.name(family, random.randrange(6))


def cache(client, other, random):
    key = _key("cache", random)
    yield client.get(key)
    value = random.choice([canaries.text(random), canaries.token(random), b"\x80\x05canary" + random.randbytes(8)])
    yield client.set(key, value, ex=random.choice(TTLS_S), nx=random.random() < 0.5)
    yield random.choice([other.get, other.delete, other.unlink, other.persist, other.strlen])(key)
    yield other.expire(_key("cache", random), random.choice(TTLS_S))


def session(client, other, random):
    key = canaries.name("session", f"{random.randrange(1, 12) * 0x9E3779B97F4A7C15:032x}")
    yield client.set(key, canaries.token(random), nx=True, ex=random.choice(TTLS_S))
    yield other.get(key)
    match random.randrange(5):
        case 0:
            yield other.set(key, json.dumps({"user": canaries.text(random)}), xx=True, ex=random.choice(TTLS_S))
        case 1:
            yield other.expire(key, random.choice(TTLS_S))
        case 2:
            yield other.delete(key)


def counter(client, other, random):
    key = _key("seats", random)
    yield client.set(key, 10, nx=True, ex=HOUR_S)
    for _ in range(random.randrange(3)):
        yield random.choice([client.incr, client.decr, other.incr, other.decr])(key)


def permanent_setting(client, other, random):
    key = _key("setting", random)
    yield client.setnx(key, canaries.token(random))
    yield random.choice([other.get, other.ttl, other.delete])(key)


def idempotent_request(client, other, random):
    key = _key("request", random)
    processing = json.dumps({"status": "processing", "by": "canary"})
    yield client.set(key, processing, nx=True, ex=24 * HOUR_S)
    yield client.set(key, json.dumps({"result": canaries.text(random)}), keepttl=True)
    for _ in range(2):
        yield other.set(key, processing, nx=True, ex=24 * HOUR_S)
    if random.random() < 0.3:
        # If the repeats had been taken for a waiter's, the key would now be kept for that waiter.
        yield client.delete(key)
        yield client.set(key, canaries.token(random), nx=True, ex=24 * HOUR_S)


def list_queue(client, other, random):
    key = _key("jobs", random)
    yield client.lpush(key, canaries.token(random), canaries.token(random))
    yield other.brpop([key])
    yield other.llen(key)


def stream_queue(client, other, random):
    key = _key("stream", random)
    if not client.exists(key):
        yield client.xgroup_create(key, "workers", mkstream=True)
    yield client.xadd(key, {"job": canaries.token(random)}, id="1-*")
    yield other.xreadgroup("workers", "worker", {key: ">"}, count=1)
    yield other.xack(key, "workers", f"1-{random.randrange(3)}")


def transaction(client, other, random):
    account = _key("account", random)
    balance = f"{{{account}}}:balance"
    receipt = f"{{{account}}}:receipt"
    with client.pipeline(transaction=True) as pipeline:
        pipeline.watch(balance)
        yield pipeline.get(balance)
        if random.random() < 0.3:
            yield other.incr(balance)
        pipeline.multi()
        pipeline.incrby(balance, random.randrange(100))
        pipeline.set(receipt, canaries.token(random), nx=True, ex=HOUR_S)
        try:
            total, is_new = pipeline.execute()
            # In a transaction, redis-py's cluster client leaves OK unconverted.
            yield total, bool(is_new)
        except redis.WatchError:
            yield "aborted"


def pipelined_rate_limits(client, _other, random):
    pipeline = client.pipeline(transaction=False)
    for _ in range(random.randrange(1, 10)):
        key = _key("hits", random)
        pipeline.set(key, 0, nx=True, ex=HOUR_S).incr(key)
    yield pipeline.execute()


def deduplicate_100(client, other, random):
    batch = random.randrange(2)
    keys = [canaries.name("paid", 100 * batch + number) for number in range(100)]
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.set(key, random.choice(["x", canaries.token(random)]), nx=True, ex=24 * HOUR_S)
    yield pipeline.execute()
    if random.random() < 0.5:
        yield random.choice([client, other]).delete(*keys)


def scripted_counter(client, _other, random):
    yield run_script(client, COUNT, [_key("calls", random)], HOUR_S)


def compare_and_set(client, other, random):
    key = _key("version", random)
    yield client.set(key, canaries.token(random), nx=random.random() < 0.8, ex=HOUR_S)
    current = client.get(key)
    replacement = canaries.token(random)
    # Only the first call succeeds. The others look like a waiter's retries.
    for _ in range(3):
        yield run_script(other, COMPARE_AND_SET, [key], current, replacement)


def _cart(client, other, random, key, put, remove):
    items = [canaries.token(random) for _ in range(random.randrange(1, 4))]
    for item in items:
        yield run_script(client, put, [key], item, random.randrange(1, 5))
        yield client.expire(key, HOUR_S)
    for item in random.sample(items, random.randint(1, len(items))):
        yield run_script(random.choice([client, other]), remove, [key], item)


def hash_cart(client, other, random):
    yield from _cart(client, other, random, _key("cart", random), PUT_FIELD, REMOVE_FIELD)


def sorted_set_cart(client, other, random):
    yield from _cart(client, other, random, _key("wishes", random), PUT_MEMBER, REMOVE_MEMBER)


def one_time_code(client, other, random):
    key = _key("code", random)
    code = canaries.token(random)
    yield client.set(key, code, ex=HOUR_S)
    for attempt in random.choices([code, canaries.token(random)], k=random.randrange(3)):
        yield run_script(random.choice([client, other]), COMPARE_AND_DELETE, [key], attempt)


def data_in_the_family_of_a_lock(client, other, random):
    key = canaries.order_name(random.randrange(6))
    yield client.set(key, random.choice([canaries.text, canaries.token])(random), ex=random.choice([None, *TTLS_S]))
    yield random.choice([other.get, other.get, other.delete])(key)


OPERATIONS = [
    cache,
    session,
    counter,
    permanent_setting,
    idempotent_request,
    list_queue,
    stream_queue,
    transaction,
    pipelined_rate_limits,
    deduplicate_100,
    scripted_counter,
    compare_and_set,
    hash_cart,
    sorted_set_cart,
    one_time_code,
    data_in_the_family_of_a_lock,
]

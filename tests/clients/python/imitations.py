"""Imitations of Redisson's locks and of Spring's RedisLockRegistry, which the tests cannot install.

The scripts are our own. They take the same keys and arguments as the originals, and have the same effects and replies. Each object stands
for one thread in a process of its own. Leases are explicit, so there is no watchdog.
"""

import time
import uuid


def now_ms():
    return int(time.time() * 1000)


class RedissonLock:
    """`RLock`: a hash that counts the owner's entries. An attempt replies nil, or the remaining lease if it is refused."""

    ACQUIRE = """
        local lock, lease, owner = KEYS[1], ARGV[1], ARGV[2]
        if redis.call('exists', lock) == 1 and redis.call('hexists', lock, owner) == 0 then
            return redis.call('pttl', lock)
        end
        redis.call('hincrby', lock, owner, 1)
        redis.call('pexpire', lock, lease)
    """
    # Every release records its result in a latch, its last key, so that a repeated call does not count down twice.
    RELEASE_ONCE = """
        local latch = KEYS[#KEYS]
        local earlier = redis.call('get', latch)
        if earlier then return tonumber(earlier) end
        local result = release()
        if result then redis.call('set', latch, result, 'px', ARGV[#ARGV]) end
        return result
    """
    RELEASE = """
        local lock, channel, message, lease, owner, publish = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
        local function release()
            if redis.call('hexists', lock, owner) == 0 then return nil end
            if redis.call('hincrby', lock, owner, -1) > 0 then
                redis.call('pexpire', lock, lease)
                return 0
            end
            redis.call('del', lock)
            redis.call(publish, channel, message)
            return 1
        end
    """
    CHANNEL = "redisson_lock__channel"
    LATCH_MS = 13_500

    def __init__(self, client, name, lease_ms):
        self.client, self.name, self.lease_ms = client, name, lease_ms
        self.owner = f"{uuid.uuid4()}:1"
        self.channel = self.companion(self.CHANNEL)

    def companion(self, prefix):
        return f"{prefix}:{{{self.name}}}"

    def eval(self, script, keys, arguments):
        return self.client.eval(script, len(keys), *keys, *arguments)

    def attempt(self):
        """Returns None if the lock was granted, and otherwise how long to wait, in ms."""
        return self.eval(self.ACQUIRE, [self.name], [self.lease_ms, self.owner])

    def wake_channel(self):
        return self.channel

    def acquire(self, blocking):
        if self.attempt() is None:
            return True
        if not blocking:
            return False
        with self.client.pubsub() as subscription:
            subscription.subscribe(self.wake_channel())
            subscription.get_message(timeout=None)
            while (wait_ms := self.attempt()) is not None:
                subscription.get_message(timeout=wait_ms / 1000 if wait_ms >= 0 else None)
        return True

    def release_call(self):
        return [self.name, self.channel], [0, self.lease_ms, self.owner, "PUBLISH"]

    def release(self):
        latch = f"{self.companion('redisson_unlock_latch')}:{uuid.uuid4().hex}"
        keys, arguments = self.release_call()
        result = self.eval(self.RELEASE + self.RELEASE_ONCE, [*keys, latch], [*arguments, self.LATCH_MS])
        self.client.delete(latch)
        if result is None:
            raise RuntimeError(f"{self.owner} does not hold {self.name}")


class RedissonFencedLock(RedissonLock):
    """`RFencedLock`: a grant also counts up a token. An attempt replies [-1, token], or [remaining lease, -1]."""

    ACQUIRE = """
        local lock, counter, lease, owner = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
        if redis.call('exists', lock) == 1 and redis.call('hexists', lock, owner) == 0 then
            return {redis.call('pttl', lock), -1}
        end
        local token = redis.call('incr', counter)
        redis.call('hincrby', lock, owner, 1)
        redis.call('pexpire', lock, lease)
        return {-1, token}
    """

    def attempt(self):
        wait_ms, token = self.eval(self.ACQUIRE, [self.name, self.companion("redisson_lock_token")], [self.lease_ms, self.owner])
        return wait_ms if token == -1 else None


class RedissonFairLock(RedissonLock):
    """The fair `RLock`: a refusal adds the caller to a list and a sorted set of waiters, and a release wakes only the first of them."""

    WAITERS = """
        local lock, waiters, deadlines = KEYS[1], KEYS[2], KEYS[3]
        local function first_waiter(now)
            local first = redis.call('lindex', waiters, 0)
            while first and tonumber(redis.call('zscore', deadlines, first)) <= tonumber(now) do
                redis.call('zrem', deadlines, redis.call('lpop', waiters))
                first = redis.call('lindex', waiters, 0)
            end
            return first
        end
        local function take(owner, lease, allowance, now)
            local first = first_waiter(now)
            if redis.call('exists', lock) == 0 and (not first or first == owner) then
                redis.call('lpop', waiters)
                redis.call('zrem', deadlines, owner)
                for _, waiter in ipairs(redis.call('zrange', deadlines, 0, -1)) do
                    redis.call('zincrby', deadlines, -allowance, waiter)
                end
            elseif redis.call('hexists', lock, owner) == 0 then
                return false
            end
            redis.call('hincrby', lock, owner, 1)
            redis.call('pexpire', lock, lease)
            return true
        end
    """
    ACQUIRE = WAITERS + """
        local lease, owner, allowance, now = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
        if take(owner, lease, allowance, now) then return nil end
        local deadline = redis.call('zscore', deadlines, owner)
        if deadline then return deadline - allowance - now end
        local last = redis.call('lindex', waiters, -1)
        local wait = last and redis.call('zscore', deadlines, last) - now or redis.call('pttl', lock)
        redis.call('zadd', deadlines, now + wait + allowance, owner)
        redis.call('rpush', waiters, owner)
        return wait
    """
    # tryLock() has a script of its own, which does not join the waiters.
    TRY = WAITERS + """
        if not take(ARGV[2], ARGV[1], tonumber(ARGV[4]), ARGV[3]) then return 1 end
    """
    RELEASE = WAITERS + """
        local channel, message, lease, owner, now, publish = KEYS[4], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
        local function release()
            local first = first_waiter(now)
            if redis.call('exists', lock) == 1 then
                if redis.call('hexists', lock, owner) == 0 then return nil end
                if redis.call('hincrby', lock, owner, -1) > 0 then
                    redis.call('pexpire', lock, lease)
                    return 0
                end
                redis.call('del', lock)
            end
            if first then redis.call(publish, channel .. ':' .. first, message) end
            return 1
        end
    """
    ALLOWANCE_MS = 300_000

    def keys(self):
        return [self.name, self.companion("redisson_lock_queue"), self.companion("redisson_lock_timeout")]

    def attempt(self):
        return self.eval(self.ACQUIRE, self.keys(), [self.lease_ms, self.owner, self.ALLOWANCE_MS, now_ms()])

    def wake_channel(self):
        return f"{self.channel}:{self.owner}"

    def acquire(self, blocking):
        if blocking:
            return super().acquire(blocking)
        return self.eval(self.TRY, self.keys(), [self.lease_ms, self.owner, now_ms(), self.ALLOWANCE_MS]) is None

    def release_call(self):
        return [*self.keys(), self.channel], [0, self.lease_ms, self.owner, now_ms(), "PUBLISH"]


class RedissonWriteLock(RedissonLock):
    """The write lock of `RReadWriteLock`: the hash also has a field `mode`, and the owner ends in `:write`."""

    ACQUIRE = """
        local lock, lease, writer = KEYS[1], ARGV[1], ARGV[2]
        local mode = redis.call('hget', lock, 'mode')
        if not mode then
            redis.call('hset', lock, 'mode', 'write', writer, 1)
            redis.call('pexpire', lock, lease)
        elseif mode == 'write' and redis.call('hexists', lock, writer) == 1 then
            redis.call('hincrby', lock, writer, 1)
            redis.call('pexpire', lock, redis.call('pttl', lock) + lease)
        else
            return redis.call('pttl', lock)
        end
    """
    RELEASE = """
        local lock, channel, message, lease, writer, publish = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
        local function release()
            local mode = redis.call('hget', lock, 'mode')
            if mode then
                if mode ~= 'write' or redis.call('hexists', lock, writer) == 0 then return nil end
                if redis.call('hincrby', lock, writer, -1) > 0 then
                    redis.call('pexpire', lock, lease)
                    return 0
                end
                redis.call('hdel', lock, writer)
                if redis.call('hlen', lock) > 1 then
                    redis.call('hset', lock, 'mode', 'read')
                    return 1
                end
                redis.call('del', lock)
            end
            redis.call(publish, channel, message)
            return 1
        end
    """
    CHANNEL = "redisson_rwlock"

    def __init__(self, client, name, lease_ms):
        super().__init__(client, name, lease_ms)
        self.owner += ":write"

    def release_call(self):
        return [self.name, self.channel], [1, self.lease_ms, self.owner, "PUBLISH"]


class RedissonReadLock(RedissonLock):
    """The read lock of `RReadWriteLock`: each entry of a reader has a key of its own, which carries its lease."""

    ACQUIRE = """
        local lock, lease_prefix, lease, reader, as_writer = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3]
        local mode = redis.call('hget', lock, 'mode')
        if mode == 'write' and redis.call('hexists', lock, as_writer) == 0 then
            return redis.call('pttl', lock)
        end
        if not mode then redis.call('hset', lock, 'mode', 'read') end
        redis.call('set', lease_prefix .. ':' .. redis.call('hincrby', lock, reader, 1), 1, 'px', lease)
        redis.call('pexpire', lock, math.max(redis.call('pttl', lock), tonumber(lease)))
    """
    RELEASE = """
        local lock, channel, lease_prefix, tag, message, reader, publish = KEYS[1], KEYS[2], KEYS[3], KEYS[4], ARGV[1], ARGV[2], ARGV[3]
        local function longest_lease()
            local longest = 0
            for _, field in ipairs(redis.call('hkeys', lock)) do
                for entry = 1, tonumber(redis.call('hget', lock, field)) or 0 do
                    longest = math.max(longest, redis.call('pttl', tag .. ':' .. field .. ':rwlock_timeout:' .. entry))
                end
            end
            return longest
        end
        local function release()
            local mode = redis.call('hget', lock, 'mode')
            if mode then
                if redis.call('hexists', lock, reader) == 0 then return nil end
                local entries = redis.call('hincrby', lock, reader, -1)
                if entries == 0 then redis.call('hdel', lock, reader) end
                redis.call('del', lease_prefix .. ':' .. (entries + 1))
                local lease = longest_lease()
                if lease > 0 then redis.call('pexpire', lock, lease) end
                if lease > 0 or mode == 'write' then return 0 end
                redis.call('del', lock)
            end
            redis.call(publish, channel, message)
            return 1
        end
    """
    CHANNEL = "redisson_rwlock"

    def lease_prefix(self):
        return f"{{{self.name}}}:{self.owner}:rwlock_timeout"

    def attempt(self):
        return self.eval(self.ACQUIRE, [self.name, self.lease_prefix()], [self.lease_ms, self.owner, f"{self.owner}:write"])

    def release_call(self):
        return [self.name, self.channel, self.lease_prefix(), f"{{{self.name}}}"], [0, self.owner, "PUBLISH"]


class SpringSpinLock:
    """`RedisLockRegistry`: a string with one value for the whole registry. The same script acquires and renews, and replies 1 or nil."""

    ACQUIRE = """
        local lock, registry, lease = KEYS[1], ARGV[1], ARGV[2]
        local holder = redis.call('GET', lock)
        if holder and holder ~= registry then return false end
        if holder then redis.call('PEXPIRE', lock, lease) else redis.call('SET', lock, registry, 'PX', lease) end
        return true
    """
    RELEASE = """
        if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
        redis.call('UNLINK', KEYS[1])
        if ARGV[2] then redis.call('PUBLISH', ARGV[2], KEYS[1]) end
        return true
    """
    RETRY_S = 0.1

    def __init__(self, client, name, lease_ms):
        self.client, self.key, self.lease_ms = client, f"registry:{name}", lease_ms
        self.registry = str(uuid.uuid4())

    def attempt(self):
        return self.client.register_script(self.ACQUIRE)([self.key], [self.registry, self.lease_ms])

    def wait(self):
        time.sleep(self.RETRY_S)
        while not self.attempt():
            time.sleep(self.RETRY_S)

    def acquire(self, blocking):
        if self.attempt():
            return True
        if blocking:
            self.wait()
        return blocking

    def release_arguments(self):
        return [self.registry]

    def release(self):
        if not self.client.register_script(self.RELEASE)([self.key], self.release_arguments()):
            raise RuntimeError(f"{self.registry} does not hold {self.key}")


class SpringPubSubLock(SpringSpinLock):
    """The registry's `PUB_SUB_LOCK`: a release publishes the key on the registry's channel, and a waiter retries only then."""

    CHANNEL = "registry-channel"

    def wait(self):
        with self.client.pubsub() as subscription:
            subscription.subscribe(self.CHANNEL)
            subscription.get_message(timeout=None)
            while not self.attempt():
                while (message := subscription.get_message(timeout=self.lease_ms / 1000)) and message["data"] != self.key.encode():
                    pass

    def release_arguments(self):
        return [self.registry, self.CHANNEL]

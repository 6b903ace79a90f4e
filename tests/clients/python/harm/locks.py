"""The real locks beside the data: redis-py's `Lock` on both sides, and `LOCK.*` through the nodes."""

from .comparison import outcome_of
from .snapshot import take_snapshot

LEASE_S = 3600
# A default rule declares `lock:*`. The nodes have to detect `order:*`.
LIBRARY_KEYS = [f"{family}:{number}" for family in ["order", "lock"] for number in range(4)]
NATIVE_KEYS = [f"job:{number}" for number in range(4)]
# The pause is ended as soon as the reads are done.
PAUSE_MS = 3000
READ = "return redis.call('GET', KEYS[1])"


class Locks:
    def __init__(self, comparison, random):
        self._comparison = comparison
        self._facts = comparison.facts
        self._random = random
        self._keys = LIBRARY_KEYS + (NATIVE_KEYS if comparison.subject.nodes else [])
        self._facts.keys.update(self._keys)
        self._facts.native.update(NATIVE_KEYS)
        self.tokens = {}
        # The start of the error with which a free lock is refused at present.
        self.refusal = None

    def step(self):
        key = self._random.choice(self._keys)
        actions = [self.acquire, self.extend, self.release, self.release] if key in self.tokens else [self.acquire]
        self._random.choice(actions)(key)

    def use_one_of_each_kind(self):
        for key in sorted(key for key in self._keys if key.endswith(":0")):
            self.acquire(key)
            self.extend(key)
            self.release(key)

    def acquire(self, key):
        token = f"{self._random.getrandbits(128):032x}".encode()
        native = ["LOCK.ACQUIRE", key, token, "TTL", LEASE_S * 1000]

        def acquire(lock):
            return lock.acquire(blocking=False, token=token)

        if self.refusal:
            if key not in self.tokens:
                self._expect_refusal(key, native, acquire)
        elif self._call("acquire", key, native, acquire, succeeds=key not in self.tokens):
            self.tokens[key] = token
            self._facts.protected.add(key)
            self._facts.lost_writes.pop(key, None)

    def extend(self, key):
        native = ["LOCK.EXTEND", key, self.tokens[key], 2 * LEASE_S * 1000]
        self._call("extend", key, native, lambda lock: lock.extend(2 * LEASE_S, replace_ttl=True))

    def release(self, key):
        self._call("release", key, ["LOCK.RELEASE", key, self.tokens[key]], lambda lock: lock.release() is None)
        self._facts.released.add(self.tokens.pop(key))
        self._facts.protected.discard(key)

    def read_during_pause(self, random):
        """Reads each library lock while writes are paused, which delays no read on Redis."""
        number = random.randrange(2)

        def read(side):
            client = side.clients[number]
            client.client_pause(PAUSE_MS, all=False)
            replies = [
                (client.eval(f"#!lua flags=no-writes\n{READ}", 1, key), client.eval_ro(READ, 1, key), client.get(key))
                for key in LIBRARY_KEYS
            ]
            client.client_unpause()
            return replies

        self._comparison.run("reads during CLIENT PAUSE WRITE", read)

    def release_leftovers(self):
        """After a loss of writes, forgets the locks that are gone, and releases those that only the older data has brought back."""
        snapshot = take_snapshot(self._comparison.subject.topology)
        # The value of a LOCK.* lock starts with its owner.
        self.tokens = {key: snapshot[key].value.split(b"\x1f")[0] for key in self._keys if key in snapshot}
        for key in sorted(self.tokens.keys() - self._facts.protected):
            self.release(key)

    def _call(self, action, key, native, library, succeeds=True):
        call = self._bind(key, native, library)
        if key in NATIVE_KEYS:
            reply = outcome_of(call, self._comparison.subject)
        else:
            reply = self._comparison.run(f"{action} of {key}", call)
        if reply != succeeds:
            self._comparison.report.add("a lock misbehaved", f"{action} of {key} gave {reply!r}")
        return reply is True

    def _expect_refusal(self, key, native, library):
        reply = outcome_of(self._bind(key, native, library), self._comparison.subject)
        if not str(reply).startswith(self.refusal):
            self._comparison.report.add("a lock was not refused", f"acquire of {key} gave {reply!r}")

    def _bind(self, key, native, library):
        """Returns a function that makes the call on a side, through a node that is drawn now."""
        number = self._random.randrange(2)

        def call(side):
            if key in NATIVE_KEYS:
                return bool(side.clients[number].execute_command(*native))
            lock = side.clients[number].lock(key, timeout=LEASE_S)
            lock.local.token = self.tokens.get(key)
            return library(lock)

        return call

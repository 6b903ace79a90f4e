"""Commands on data that look like those of locks."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass

from lock_figures.wire import Client
from side_by_side.servers import request

COUNTERS = 100
COUNTER_SCRIPT = b"local count = redis.call('INCR', KEYS[1]) if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end return count"
COUNTER_DIGEST = hashlib.sha1(COUNTER_SCRIPT).hexdigest().encode()

# Requests that are sent together. The next pipeline waits for their replies, so a node cannot save Redis work by batching.
Pipeline = list[bytes]


@dataclass(frozen=True)
class Load:
    name: str
    label: str
    ratio_max: float
    pipelines_of_round: Callable[[int], list[Pipeline]]

    def run_round(self, clients: list[Client], number: int) -> int:
        """Returns the number of commands. The clients take turns, in such a way that each counter is used by both."""
        client = clients[(number + number // COUNTERS) % len(clients)]
        pipelines = self.pipelines_of_round(number)
        for pipeline in pipelines:
            client.socket.sendall(b"".join(pipeline))
            for _ in pipeline:
                if not (reply := client.line()).startswith((b"+OK", b":", b"$-1")):
                    raise OSError(f"an unexpected reply: {reply!r}")
        return sum(map(len, pipelines))


def _cache_entry(number: int) -> list[Pipeline]:
    key = b"cache:page:%d" % number
    return [[request(b"SET", key, b"<p>page %d</p>" % number)], [request(b"EXPIRE", key, b"3600")], [request(b"DEL", key)]]


def _counter_script(number: int) -> list[Pipeline]:
    return [[request(b"EVALSHA", COUNTER_DIGEST, b"1", b"calls:%d" % (number % COUNTERS), b"3600")]]


def _counter_pipeline(number: int) -> list[Pipeline]:
    key = b"hits:%d" % (number % COUNTERS)
    return [[request(b"SET", key, b"0", b"NX", b"EX", b"3600"), request(b"INCR", key)]]


LOADS = [
    Load("cache keys", "`SET`, `EXPIRE` and `DEL` of cache keys", 1.15, _cache_entry),
    Load("counter script", "a counter script", 1.15, _counter_script),
    Load("counter pipeline", "`SET NX EX` and `INCR` in a pipeline", 1.25, _counter_pipeline),
]

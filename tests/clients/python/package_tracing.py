"""The Python package under OpenTelemetry's SDK. argv: the node's port."""

import asyncio
import contextlib
import sys
from collections.abc import Iterator

import redis
import redis.asyncio
from lockgate import AsyncLocks, LockLostError, Locks, LockTimeoutError
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

PORT = int(sys.argv[1])
RIVAL_LEASE_MS = 300
client = redis.Redis(port=PORT)
locks = Locks(client, prefix="traced:")
# The provider comes after the first lock.
locks.acquire("early").release()
exporter = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)

type Summary = tuple[str, dict[str, object], bool]


@contextlib.contextmanager
def request() -> Iterator[list[Summary]]:
    """Fills the list with the name, the attributes and the success of each span below the request's."""
    exporter.clear()
    summaries: list[Summary] = []
    with provider.get_tracer("test").start_as_current_span("request") as root:
        yield summaries
        spans = exporter.get_finished_spans()
    assert all(span.parent == root.get_span_context() for span in spans)
    summaries += [(span.name, dict(span.attributes or {}), span.status.is_ok) for span in spans]


def expect_wait_and_hold(summaries: list[Summary], key: str, fence: int) -> None:
    attributes = {"lock.key": f"traced:{key}", "lock.fence": fence}
    assert summaries == [("lock.wait", attributes, True), ("lock.hold", attributes, True)], summaries


with request() as seen:
    client.execute_command("LOCK.ACQUIRE", "traced:block", "rival", "TTL", RIVAL_LEASE_MS)
    with locks.hold("block") as lock, provider.get_tracer("test").start_as_current_span("work"):
        pass
wait, work, hold, _ = exporter.get_finished_spans()
assert wait.end_time - wait.start_time >= lock.waited * 1e9 / 2
assert wait.end_time <= hold.start_time <= work.start_time <= work.end_time <= hold.end_time
expect_wait_and_hold(seen[::2], "block", lock.fence)

with request() as seen:
    lock = locks.acquire("twice")
    lock.release()
    lock.release()
expect_wait_and_hold(seen, "twice", lock.fence)

with request() as seen:
    fence = locks.lead("leader", "ann", lambda term: term.fence)
expect_wait_and_hold(seen, "leader", fence)

client.execute_command("LOCK.ACQUIRE", "traced:taken", "rival", "TTL", 600_000)
with request() as seen:
    assert locks.try_acquire("taken") is None
    with contextlib.suppress(LockTimeoutError):
        locks.acquire("taken", wait=0.01)
taken = {"lock.key": "traced:taken"}
assert seen == [("lock.wait", taken, True), ("lock.wait", taken | {"error.type": "LockTimeoutError"}, False)], seen

with request() as seen, contextlib.suppress(LockLostError), locks.hold("forced") as lock:
    client.execute_command("LOCK.FORCE", lock.key)
assert seen[1] == ("lock.hold", {"lock.key": "traced:forced", "lock.fence": lock.fence, "error.type": "LockLostError"}, False), seen


async def main() -> None:
    async with redis.asyncio.Redis(port=PORT) as async_client:
        async_locks = AsyncLocks(async_client, prefix="traced:")
        with request() as seen:
            async with async_locks.hold("task") as lock:
                pass
        expect_wait_and_hold(seen, "task", lock.fence)
        with request() as seen, contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await async_locks.acquire("taken")
        assert seen == [("lock.wait", taken | {"error.type": "CancelledError"}, False)], seen


asyncio.run(main())

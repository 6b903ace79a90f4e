"""The time from a failure of the master to the next grant."""

import functools
import re
import time
from contextlib import ExitStack
from pathlib import Path

from harness.command import Options
from harness.load import hold_locks
from harness.nodes import OWNER, await_grant, start_nodes
from harness.report import judged, table
from harness.rounds import Figures, Rounds
from servers.topologies import OneServer, WithSentinel
from servers.wait import Failure, eventually
from servers.wire import Connection

from .long_leases import LONG_MS, SHORT_MS

# Frequent reconnection keeps the random backoff out of the times.
RECONNECT_QUICKLY = 'links.retry_base = "10ms"\nlinks.retry_max = "20ms"\n'
# Locks are read once when they are a second old. The restart comes after that.
SETTLE_S = 3.0
PRODUCTION_GUIDE = Path(__file__).parents[3] / "docs/deploy/production.md"
FAILOVER_GOAL_S = 5
FAILOVER_TIMEOUT_S = 50
# How long before the master a node with a lease is killed, and by how much that may lengthen the failover.
CRASH_LEAD_S = 5
CRASH_DELAY_GOAL_S = 3


def _restart(options: Options, count: int, lease_ms: int) -> Figures:
    with ExitStack() as cleanup:
        upstream = OneServer(cleanup)
        holder, peer = start_nodes(cleanup, options.binary, upstream, config=RECONNECT_QUICKLY)
        hold_locks(holder, range(count), lease_ms)
        time.sleep(SETTLE_S)
        upstream.restart_empty()
        restarted_at = time.monotonic()
        granted_at = await_grant(peer)
        restored = upstream.masters[0].run("EVAL", "return #redis.call('keys', 'held:*')", 0)
    if restored != count:
        raise Failure(f"only {restored} of {count} locks were back at the first grant")
    return {"granted_s": granted_at - restarted_at}


def measure_restart(options: Options) -> str:
    rows = []
    for count in options.size([10_000, 1_000_000], [100]):
        rounds = Rounds(options.rounds, [SHORT_MS, LONG_MS], functools.partial(_restart, options, count))
        rows.append((f"{count:,}", *(f"{rounds.median(lease_ms, 'granted_s'):.2f}" for lease_ms in rounds.subjects)))
    return table(("held locks", "leases of 1 minute", "leases of 10 minutes"), rows, "Seconds to the first grant after an empty restart")


def _fail_over(options: Options, has_crash: bool) -> Figures:
    with ExitStack() as cleanup:
        guide = PRODUCTION_GUIDE.read_text()
        settings = {name: int(value) for name, value in re.findall(r"^sentinel (\S+) main (\d+)$", guide, re.MULTILINE)}
        upstream = WithSentinel(cleanup, sentinels=3, settings=settings, replicas=2)
        for name, value in re.findall(r"^(min-replicas\S+) (\d+)$", guide, re.MULTILINE):
            for server in (*upstream.masters, *upstream.replicas):
                server.run("CONFIG", "SET", name, value)
        node, peer = start_nodes(cleanup, options.binary, upstream, config='links.hold = "15s"\n')
        hold_locks(peer, range(1), SHORT_MS)
        if has_crash:
            peer.kill()
            time.sleep(CRASH_LEAD_S)
        connection = cleanup.enter_context(Connection(node.port, FAILOVER_TIMEOUT_S))
        killed_at = time.monotonic()
        upstream.masters[0].kill()
        connection.send("LOCK.ACQUIRE", "during", OWNER, "WAIT", 1000 * FAILOVER_TIMEOUT_S)
        eventually("a Sentinel reports the promotion", lambda: any("+promoted-slave" in one.log() for one in upstream.sentinels))
        promoted_at = time.monotonic()
        connection.expect(b":")
        return {"from_kill_s": time.monotonic() - killed_at, "from_promotion_s": time.monotonic() - promoted_at}


def measure_failover(options: Options) -> str:
    rounds = Rounds(options.rounds, [False, True], functools.partial(_fail_over, options))
    longest_s = max(rounds.values(False, "from_kill_s"))
    crash_delay_s = rounds.median(True, "from_kill_s") - rounds.median(False, "from_kill_s")
    rows = [
        ("from the kill, median", f"{rounds.median(False, 'from_kill_s'):.2f}"),
        ("from the kill, at most", judged(longest_s, longest_s <= FAILOVER_GOAL_S)),
        ("from Sentinel's `+promoted-slave`, at most", f"{max(rounds.values(False, 'from_promotion_s')):.2f}"),
        (f"more if a node has crashed {CRASH_LEAD_S} s before, median", judged(crash_delay_s, crash_delay_s <= CRASH_DELAY_GOAL_S)),
    ]
    return table(("", "seconds to the first grant"), rows, "Sentinel failover")

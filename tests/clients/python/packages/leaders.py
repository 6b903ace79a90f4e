"""A leadership lasts only while its process runs and reaches a node. Each step runs all libraries at once, so that they share its waits."""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

from application.expect import expect_equal
from servers.relay import Relay
from servers.topologies import Topology
from servers.wait import eventually

from .driver import LONG, Block, Driver
from .recovery import end_all
from .servers import Node

SHORT_LEASE_S = 4
# For a stall of the machine. A node that went on renewing would never let the lease end, because the relay keeps its connections open.
MARGIN_S = 10
# It leaves room for a stall of the machine on top of each pause.
HEALTHY_LEASE_S = 15
PAUSE_S = 2


class Leaders:
    """The drivers reach the node through the relay."""

    def __init__(self, drivers: list[Driver], relay: Relay, node: Node, topology: Topology) -> None:
        self.drivers = drivers
        self.relay = relay
        self.node = node
        self.topology = topology

    def steps(self) -> list[Callable[[], None]]:
        return [
            self.a_suspended_leader_or_candidate_is_replaced_but_keeps_its_other_locks,
            self.a_leader_or_candidate_that_is_cut_off_is_replaced,
            self.an_operator_ends_a_term_or_a_campaign,
            self.a_leader_whose_work_hangs_is_replaced_after_max_hold,
            self.a_healthy_leader_outlasts_pauses_restarts_and_a_connection_that_stays_open,
        ]

    def _campaign(self, name: str, *, flags: tuple[bool, ...] = (False, True), **options: Any) -> list[Block]:
        return [driver.lead(f"{name}:{driver.library}:{flag}", "ann", ephemeral=flag, **options) for driver in self.drivers for flag in flags]

    def _lead(self, name: str, **options: Any) -> list[Block]:
        return [leader.await_grant() for leader in self._campaign(name, **options)]

    def _stand_by(self, name: str, **options: Any) -> list[Block]:
        """Returns candidates that wait behind the rival."""
        for driver in self.drivers:
            for flag in (False, True):
                self._take_as_rival(f"{name}:{driver.library}:{flag}")
        candidates = self._campaign(name, **options)
        self._await_queued(candidates)
        return candidates

    def _take_as_rival(self, key: str, timeout_s: float = MARGIN_S) -> None:
        eventually(f"the rival has {key}", lambda: self.node.call("LOCK.ACQUIRE", key, "rival", "TTL", 600_000), timeout_s)

    def _await_queued(self, candidates: list[Block]) -> None:
        for candidate in candidates:
            self.node.await_waiters(candidate.key, 1)

    def _resign_as_rival(self, candidates: list[Block]) -> None:
        for candidate in candidates:
            self.node.call("LOCK.RELEASE", candidate.key, "rival")

    def _find_past_holders(self, key: str) -> set[str]:
        return {event["owner"] for event in self.node.call("LOCK.HISTORY", key) if event["event"] == "acquired"}

    def _cancel_campaigns(self, candidates: list[Block]) -> None:
        self._await_queued(candidates)
        for candidate in candidates:
            self.node.call("LOCK.CANCEL", candidate.key, self.node.call("LOCK.QUEUE", candidate.key)[0]["owner"])
            candidate.expect_end("LockCancelledError")
            expect_equal(f"the queue of {candidate.key}", self.node.call("LOCK.QUEUE", candidate.key), [])

    @contextlib.contextmanager
    def _suspended(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for driver in self.drivers:
                stack.enter_context(driver.frozen())
            yield

    def _check_replacement(self, name: str, absence: contextlib.AbstractContextManager[None]) -> None:
        candidates = self._stand_by(f"{name}:candidate", ttl=SHORT_LEASE_S)
        leaders = self._lead(f"{name}:leader", ttl=SHORT_LEASE_S)
        with absence:
            self._resign_as_rival(candidates)
            deadline = time.monotonic() + SHORT_LEASE_S + MARGIN_S
            for block in leaders + candidates:
                self._take_as_rival(block.key, deadline - time.monotonic())
        for candidate in candidates:
            eventually(f"the history shows a grant to {candidate.name}", lambda key=candidate.key: len(self._find_past_holders(key)) > 1)
        for leader in leaders:
            leader.await_loss()
        self._await_queued(leaders + candidates)
        for block in leaders + candidates:
            block.expect_no_grant()
        self._resign_as_rival(leaders + candidates)
        end_all([block.await_grant() for block in leaders + candidates])

    def a_suspended_leader_or_candidate_is_replaced_but_keeps_its_other_locks(self) -> None:
        holders = [driver.hold(f"ordinary:{driver.library}", ttl=SHORT_LEASE_S) for driver in self.drivers]

        @contextlib.contextmanager
        def suspended() -> Iterator[None]:
            with self._suspended():
                yield
                for holder in holders:
                    expect_equal(f"the holder of {holder.key}", self.node.call("LOCK.INFO", holder.key)["owner"], holder.owner)

        self._check_replacement("suspended", suspended())
        for holder in holders:
            holder.leave()

    def a_leader_or_candidate_that_is_cut_off_is_replaced(self) -> None:
        self._check_replacement("cut", self.relay.cut())

    def an_operator_ends_a_term_or_a_campaign(self) -> None:
        leaders = self._lead("forced", ttl=LONG["ttl"])
        for leader in leaders:
            self.node.call("LOCK.ACQUIRE", leader.key, "rival", "TTL", 600_000, "WAIT", 600_000, "ASYNC")
            self.node.call("LOCK.FORCE", leader.key)
        for leader in leaders:
            leader.await_loss()
        self._cancel_campaigns(leaders)

    def a_leader_whose_work_hangs_is_replaced_after_max_hold(self) -> None:
        """The lease is longer than this step, and the process is suspended, so only the server can end the term."""
        leaders = self._lead("hung", ttl=HEALTHY_LEASE_S * 2, max_hold=1)
        with self._suspended():
            for leader in leaders:
                self._take_as_rival(leader.key, SHORT_LEASE_S + MARGIN_S)
        for leader in leaders:
            leader.await_loss()
        self._cancel_campaigns(leaders)

    def a_healthy_leader_outlasts_pauses_restarts_and_a_connection_that_stays_open(self) -> None:
        leaders = self._lead("healthy", flags=(False,), ttl=HEALTHY_LEASE_S)
        ephemeral = self._lead("healthy", flags=(True,), ttl=HEALTHY_LEASE_S)
        with self._suspended():
            time.sleep(PAUSE_S)
        self._await_renewal(leaders + ephemeral)
        self.topology.fail_over()
        self._await_renewal(leaders + ephemeral)
        end_all(ephemeral)
        self.node.terminate()
        self.node.start()
        self._await_renewal(leaders)
        self.relay.strand_connections()
        # Whatever the node knows from those connections has to run out.
        time.sleep(HEALTHY_LEASE_S + 1)
        self._await_renewal(leaders)
        end_all(leaders)

    def _await_renewal(self, leaders: list[Block]) -> None:
        [server] = self.topology.masters
        expiries = [server.client.pexpiretime(leader.key) for leader in leaders]
        for leader, expiry in zip(leaders, expiries, strict=True):
            eventually(f"{leader.key} is renewed", lambda key=leader.key, expiry=expiry: server.client.pexpiretime(key) > expiry)
            expect_equal(f"the fence of {leader.key}", self.node.call("LOCK.INFO", leader.key)["fence"], leader.fence)

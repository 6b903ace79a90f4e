"""Two candidates and an observer in each library. Each step runs all libraries at once, so that they share its waits."""

import socket
from collections.abc import Callable
from typing import Any

from application.expect import expect_equal
from servers.topologies import Topology
from servers.wait import eventually

from .driver import Block, Driver
from .servers import Node

PROGRAM_NAME = "deployer"
NO_LEADER = (None, None, None)


class Contest:
    """One library's leadership."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.key = f"lock:leader:{driver.library}"
        self.candidates: dict[str, Block] = {}
        driver.send("observe", id="observer", key=self.key)

    def campaign(self, value: str) -> None:
        self.candidates[value] = self.driver.lead(self.key, value, ttl=600)

    def take_leader(self, name: str) -> tuple[Any, ...]:
        event = self.driver.take(name, "leader")
        return event["value"], event["owner"], event["fence"]

    def ask_for_leader(self) -> tuple[Any, ...]:
        self.driver.send("leader", id="question", key=self.key)
        return self.take_leader("question")

    def expect_new_leader(self, value: str) -> None:
        term = self.candidates[value].await_grant()
        # An observer can see the lock as free between two terms.
        while (observed := self.take_leader("observer")) == NO_LEADER:
            pass
        expect_equal(f"the leader of {self.key}", [observed, self.ask_for_leader()], [(value, term.owner, term.fence)] * 2)


class Election:
    def __init__(self, drivers: list[Driver], nodes: list[Node], topology: Topology) -> None:
        self.contests = [Contest(driver) for driver in drivers]
        self.nodes = nodes
        self.node = nodes[0]
        self.topology = topology

    def steps(self) -> list[Callable[[], None]]:
        return [
            self.the_first_candidate_leads_and_the_second_counts_as_no_waiter,
            self.a_leader_that_loses_the_lock_campaigns_again,
            self.a_leader_and_an_observer_outlast_a_failover_and_a_restart,
            self.the_next_candidate_leads_when_the_leader_resigns,
            self.a_campaign_outlasts_a_freeze_and_ends_with_an_error_that_lasts,
            self.a_cancellation_or_close_ends_a_campaign,
        ]

    def _count(self, statistic: str) -> int:
        return sum(node.call("LOCK.STATS")[statistic] for node in self.nodes)

    def _await_renewals(self, node: Node) -> None:
        expiries = {contest.key: node.call("PEXPIRETIME", contest.key) for contest in self.contests}
        eventually("the leaders renew their leases", lambda: all(node.call("PEXPIRETIME", key) > expiry for key, expiry in expiries.items()))

    def the_first_candidate_leads_and_the_second_counts_as_no_waiter(self) -> None:
        for contest in self.contests:
            expect_equal(f"the first leader of {contest.key}", [contest.take_leader("observer"), contest.ask_for_leader()], [NO_LEADER] * 2)
            contest.campaign("ann")
            contest.expect_new_leader("ann")
            owner = contest.candidates["ann"].owner
            expect_equal(f"the start of {owner}", owner.split(":")[:3], [PROGRAM_NAME, socket.gethostname(), str(contest.driver.pid)])
            contest.campaign("bøb")
            self.node.await_waiters(contest.key, 1)
        expect_equal("the waiters in the statistics", self._count("queue_depth"), 0)

    def a_leader_that_loses_the_lock_campaigns_again(self) -> None:
        for contest in self.contests:
            self.node.call("LOCK.FORCE", contest.key)
            contest.candidates["ann"].await_loss()
            contest.expect_new_leader("bøb")
            self.node.await_waiters(contest.key, 1)

    def a_leader_and_an_observer_outlast_a_failover_and_a_restart(self) -> None:
        self.topology.fail_over()
        for node in self.nodes:
            eventually("the node grants on the new master", lambda node=node: node.call("LOCK.ACQUIRE", "lock:probe", "test"))
        self.node.terminate()
        self._await_renewals(self.nodes[1])
        self.node.start()
        for contest in self.contests:
            self.node.await_waiters(contest.key, 1)
            contest.candidates["bøb"].guard("SET", "lock:state", "written")
            contest.candidates["ann"].expect_no_grant()

    def the_next_candidate_leads_when_the_leader_resigns(self) -> None:
        for contest in self.contests:
            contest.candidates["bøb"].end()
            contest.expect_new_leader("ann")
            contest.candidates["ann"].end()
            expect_equal(f"the last leader of {contest.key}", contest.take_leader("observer"), NO_LEADER)

    def a_campaign_outlasts_a_freeze_and_ends_with_an_error_that_lasts(self) -> None:
        self.node.call("LOCK.FREEZE", "lock:leader:*", "a reason")
        self.node.call("LOCK.CONFIG", "SETALL", "max_wait", "50ms")
        requests = self._count("total_requests")
        waiters = [contest.driver.start("lock:leader:ordinary", wait=0.5) for contest in self.contests]
        for contest in self.contests:
            contest.campaign("cat")
        for waiter in waiters:
            waiter.expect_end("LockError", "FROZEN a reason")
        expect_equal("a frozen wait was repeated", self._count("total_requests") > requests + len(waiters), True)
        self.node.call("LOCK.CONFIG", "SETALL", "max_wait", "10m")
        self.node.call("LOCK.THAW", "lock:leader:*")
        for contest in self.contests:
            contest.expect_new_leader("cat")
            contest.driver.lead("lockgate:own", "cat").expect_end("LockError", "lockgate:")

    def a_cancellation_or_close_ends_a_campaign(self) -> None:
        for contest in self.contests:
            if contest.driver.library != "threads":
                contest.campaign("dan")
                self.node.await_waiters(contest.key, 1)
                contest.candidates["cat"].cancel()
                contest.candidates["cat"].expect_end("cancelled")
                contest.expect_new_leader("dan")
                del contest.candidates["cat"]
            contest.campaign("eve")
            self.node.await_waiters(contest.key, 1)
            contest.driver.send("close")
        for contest in self.contests:
            for name in contest.candidates.keys() & {"cat", "dan", "eve"}:
                contest.candidates[name].expect_end("LockCancelledError")
            expect_equal(f"the end of the observer of {contest.key}", contest.driver.take("observer", "done")["error"], None)
            self.node.await_free(contest.key)
            contest.driver.expect_quiet_exit()

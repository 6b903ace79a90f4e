"""The scenarios: a workload, a topology and the faults that the seed puts in order."""

import contextlib
from typing import NamedTuple

from servers.topologies import Cluster, OneServer, WithSentinel

from .application import Application
from .comparison import Comparison
from .deployment import Deployment
from .node import ColdStart
from .ordinary_day import LongOrdinaryDay, OrdinaryDay
from .wide_rule import WideRule

LOG_LINES_SHOWN = 15
LOSSES = ["empty-restart", "restore", "flush-and-restore"]


class Scenario(NamedTuple):
    workload: type
    topology: type
    faults: list
    has_idle_node: bool = False
    cold_start: ColdStart = ColdStart()


SCENARIOS = {
    "ordinary": Scenario(LongOrdinaryDay, OneServer, [], has_idle_node=True, cold_start=ColdStart(grace="3s")),
    # These have a longer grace, because a stall of half of it looks like a network partition there.
    "ordinary-sentinel": Scenario(OrdinaryDay, WithSentinel, [], has_idle_node=True, cold_start=ColdStart(grace="6s")),
    "ordinary-cluster": Scenario(OrdinaryDay, Cluster, [], has_idle_node=True, cold_start=ColdStart(grace="6s")),
    "server": Scenario(Application, OneServer, ["restart", "restart", *LOSSES, "freeze", "node-restart", "guard"]),
    "sentinel": Scenario(Application, WithSentinel, ["failover", "restart", *LOSSES, "freeze", "node-restart"]),
    "cluster": Scenario(Application, Cluster, ["restart", "empty-restart", "flush-and-restore", "freeze", "node-restart"]),
    "rules": Scenario(WideRule, OneServer, ["restart", *LOSSES]),
    "rules-sentinel": Scenario(WideRule, WithSentinel, ["failover", "empty-restart"]),
}


def run_scenario(options, report):
    scenario = SCENARIOS[options.scenario]
    with contextlib.ExitStack() as cleanup:
        # The control starts first, so that the subject's servers are new when its traffic begins.
        control = Deployment(cleanup, OneServer(cleanup))
        subject = Deployment(
            cleanup,
            scenario.topology(cleanup),
            options.lockgate,
            scenario.workload.rules(options),
            cold_start=scenario.cold_start,
            has_idle_node=scenario.has_idle_node,
        )
        try:
            subject.await_readiness()
            scenario.workload(Comparison(subject, control, report), options).run(options.fault or scenario.faults)
        except Exception:
            report.logs = {node.name: node.log().splitlines()[-LOG_LINES_SHOWN:] for node in subject.all_nodes}
            raise

"""The scenarios: a workload, a topology and the faults that the seed puts in order."""

import contextlib
from typing import NamedTuple

from .application import Application
from .comparison import Comparison
from .deployment import Deployment
from .topologies import Cluster, OneServer, WithSentinel
from .wide_rule import WideRule

LOG_LINES_SHOWN = 15
LOSSES = ["empty-restart", "restore", "flush-and-restore"]


class Scenario(NamedTuple):
    workload: type
    topology: type
    faults: list


SCENARIOS = {
    "server": Scenario(Application, OneServer, ["restart", "restart", *LOSSES, "freeze", "node-restart"]),
    "sentinel": Scenario(Application, WithSentinel, ["failover", "restart", *LOSSES, "freeze", "node-restart"]),
    "cluster": Scenario(Application, Cluster, ["restart", "empty-restart", "flush-and-restore", "freeze", "node-restart"]),
    "rules": Scenario(WideRule, OneServer, ["restart", *LOSSES]),
    "rules-sentinel": Scenario(WideRule, WithSentinel, ["failover", "empty-restart"]),
}


def run_scenario(options, report):
    scenario = SCENARIOS[options.scenario]
    with contextlib.ExitStack() as cleanup:
        subject = Deployment(cleanup, scenario.topology(cleanup), options.lockgate, scenario.workload.rules(options))
        control = Deployment(cleanup, OneServer(cleanup))
        try:
            scenario.workload(Comparison(subject, control, report), options).run(options.fault or scenario.faults)
        except Exception:
            report.logs = {node.name: node.log().splitlines()[-LOG_LINES_SHOWN:] for node in subject.nodes}
            raise

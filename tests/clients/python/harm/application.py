"""The scenario of an application that keeps data beside its locks, under `--fair '*'`."""

from random import Random

from servers.wait import eventually

from .deployment import Rules
from .faults import Faults
from .outputs import list_all_locks
from .steps import Steps


class Application:
    def __init__(self, comparison, options):
        self._comparison = comparison
        self._nodes = comparison.subject.nodes
        self._random = Random(options.seed)
        self._faults = Faults(comparison)
        self._steps = Steps(comparison, options, self._random)
        self._locks = self._steps.locks

    @staticmethod
    def rules(_options):
        return Rules(arguments=("--fair", "*"))

    def run(self, fault_names):
        self._steps.show_family()
        for number, name in enumerate(self._random.sample(fault_names, len(fault_names)), start=1):
            self._comparison.report.position = f"round {number}, before {name}"
            self._steps.await_detection()
            self._steps.run()
            self._steps.check()
            # The fault follows the last step at once, while the nodes still have work pending.
            self._steps.run()
            self._comparison.report.position = f"round {number}, {name}"
            self._inject(name)
        self._comparison.report.position = "after the last fault"
        self._steps.await_detection()
        self._steps.run()
        self._steps.check()

    def _inject(self, name):
        match name:
            case "restart":
                self._faults.restart()
            case "failover":
                self._faults.fail_over()
            case "node-restart":
                self._faults.restart_node(self._random.randrange(2))
            case "freeze":
                self._run_frozen()
            case "guard":
                self._run_guarded()
            case "empty-restart":
                self._faults.restart_empty()
                self._locks.release_leftovers()
            case "restore" | "flush-and-restore":
                backup = self._faults.back_up()
                self._steps.run()
                if name == "flush-and-restore":
                    self._faults.flush()
                self._faults.restore(backup)
                self._locks.release_leftovers()

    def _run_frozen(self):
        if self._nodes:
            self._nodes[0].call("LOCK.FREEZE", "*", "maintenance")
            self._await_freezes(1)
        self._steps.run()
        self._comparison.compare_keys()
        if self._nodes:
            self._nodes[1].call("LOCK.THAW", "*")
            self._await_freezes(0)

    def _run_guarded(self):
        self._faults.restart_with_node()
        self._locks.refusal = "-UNAVAILABLE the restart guard" if self._nodes else None
        self._steps.run()
        self._comparison.compare_keys()
        self._locks.refusal = None
        if self._nodes and self._nodes[1].call("LOCK.ENDGUARD") != 1:
            self._comparison.report.add("the guard has ended early", "LOCK.ENDGUARD found none")
        with self._comparison.timers.suspended():
            self._comparison.subject.settle()
            # After a node's crash, one full listing reads every string to find that node's locks.
            for node in self._comparison.subject.all_nodes:
                list_all_locks(node)

    def _await_freezes(self, count):
        eventually(
            f"both nodes enforce {count} freezes",
            lambda: all(node.metric("lockgate_freezes") == count for node in self._nodes),
        )
        self._locks.refusal = "-FROZEN" if count else None

"""The scenario of an application that keeps data beside its locks, under `--fair '*'`."""

from random import Random

from .deployment import Rules
from .faults import Faults
from .locks import Locks
from .outputs import check_outputs
from .traffic import OPERATIONS
from .wait import eventually

LOCK_STEP_SHARE = 0.3


class Application:
    def __init__(self, comparison, options):
        self._comparison = comparison
        self._nodes = comparison.subject.nodes
        self._options = options
        self._random = Random(options.seed)
        self._faults = Faults(comparison)
        self._locks = Locks(comparison, self._random)
        self._operations = []

    @staticmethod
    def rules(_options):
        return Rules(arguments=("--fair", "*"))

    def run(self, fault_names):
        # The first release is the evidence that the family `order:*` consists of locks.
        self._locks.acquire("order:0")
        self._locks.release("order:0")
        for number, name in enumerate(self._random.sample(fault_names, len(fault_names)), start=1):
            self._comparison.report.position = f"round {number}, before {name}"
            self._await_detection()
            self._run_steps()
            self._check()
            # The fault follows the last step at once, while the nodes still have work pending.
            self._run_steps()
            self._comparison.report.position = f"round {number}, {name}"
            self._inject(name)
        self._comparison.report.position = "after the last fault"
        self._await_detection()
        self._run_steps()
        self._check()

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
            case "empty-restart":
                self._faults.restart_empty()
                self._locks.release_leftovers()
            case "restore" | "flush-and-restore":
                backup = self._faults.back_up()
                self._run_steps()
                if name == "flush-and-restore":
                    self._faults.flush()
                self._faults.restore(backup)
                self._locks.release_leftovers()

    def _run_steps(self):
        for _ in range(self._options.steps):
            if self._random.random() < LOCK_STEP_SHARE:
                self._locks.step()
            else:
                self._run_operation()

    def _run_operation(self):
        # Drawing without replacement lets even a short run use every operation.
        self._operations = self._operations or self._random.sample(OPERATIONS, len(OPERATIONS))
        operation = self._operations.pop()
        seed = self._random.getrandbits(64)

        def step(side):
            random = Random(seed)
            return list(operation(*random.sample(side.clients, 2), random))

        self._comparison.run(operation.__name__, step)

    def _run_frozen(self):
        if self._nodes:
            self._nodes[0].call("LOCK.FREEZE", "*", "maintenance")
            self._await_freezes(1)
        self._run_steps()
        self._comparison.compare_keys()
        if self._nodes:
            self._nodes[1].call("LOCK.THAW", "*")
            self._await_freezes(0)

    def _await_freezes(self, count):
        eventually(
            f"both nodes enforce {count} freezes",
            lambda: all(node.metric("lockgate_freezes") == count for node in self._nodes),
        )
        self._locks.is_frozen = count > 0

    def _await_detection(self):
        def has_detected(node):
            return any(glob.startswith(b"order:") for glob in node.call("LOCK.STATS")[b"detected_families"])

        if not self._options.before_detect:
            eventually("both nodes have detected order:*", lambda: all(map(has_detected, self._nodes)))

    def _check(self):
        self._comparison.compare_keys()
        check_outputs(self._comparison, set(self._locks.tokens))

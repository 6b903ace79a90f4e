"""The scenarios in which nothing fails, and a third node handles no lock."""

from random import Random

from .deployment import Rules
from .growth import Growth
from .steps import Steps
from .traffic import OPERATIONS

# Each leaves the database empty.
FLUSHES = [["FLUSHDB"], ["FLUSHDB ASYNC"], ["FLUSHALL"]]
# A cluster has one database, and a transaction there covers one master.
FLUSHES_OF_ONE_MASTER = [["SWAPDB 0 1", "FLUSHALL"], ["MULTI", "FLUSHDB", "EXEC"]]


class OrdinaryDay:
    def __init__(self, comparison, options):
        self._comparison = comparison
        self._report = comparison.report
        self._random = Random(options.seed)
        self._steps = Steps(comparison, options, self._random)

    @staticmethod
    def rules(_options):
        return Rules(arguments=("--fair", "*"))

    def run(self, _fault_names):
        self._report.position = "the first calls"
        self._steps.locks.use_one_of_each_kind()
        self._steps.await_detection()
        self._steps.run()
        self._report.position = "through the idle node"
        self._flush_in_every_way(lambda side: side.idle_client)
        self._use_data_through_idle_node()
        self._report.position = "beside the idle node"
        self._flush_in_every_way(lambda side: side.clients[0])
        self._steps.run()
        self._steps.check()

    def _flush_in_every_way(self, client_of):
        has_one_master = len(self._comparison.subject.topology.masters) == 1
        for commands in FLUSHES + (FLUSHES_OF_ONE_MASTER if has_one_master else []):
            for _ in range(3):
                self._steps.locks.step()
            self._comparison.run(", ".join(commands), lambda side, commands=commands: _send(client_of(side), commands))
            self._steps.locks.release_leftovers()
            self._comparison.compare_keys()

    def _use_data_through_idle_node(self):
        for operation in OPERATIONS:
            seed = self._random.getrandbits(64)

            def step(side, operation=operation, seed=seed):
                return list(operation(side.idle_client, side.idle_client, Random(seed)))

            self._comparison.run(operation.__name__, step)
        self._comparison.compare_keys()


class LongOrdinaryDay(OrdinaryDay):
    """The same, followed by heavy use."""

    def run(self, fault_names):
        super().run(fault_names)
        self._report.position = "heavy use"
        Growth(self._comparison, self._random).check()
        self._report.position = "after heavy use"
        self._steps.run()
        self._comparison.compare_keys()
        self._comparison.run("FLUSHDB", lambda side: side.idle_client.flushdb())


def _send(client, commands):
    # The pool has no other user meanwhile, so a transaction stays on one connection.
    return [bool(client.execute_command(*command.split())) for command in commands]

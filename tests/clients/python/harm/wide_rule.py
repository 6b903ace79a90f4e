"""The scenario of a rule that is too wide: every `SET NX` is a lock, and still nothing may be lost."""

from random import Random

from .changes import LEASE_MS, RELEASE, draw_cases
from .deployment import Rules
from .faults import Faults
from .semaphore import check_script_runs
from .traffic import COMPARE_AND_DELETE, run_script


class WideRule:
    def __init__(self, comparison, options):
        self._comparison = comparison
        self._facts = comparison.facts
        self._options = options
        self._random = Random(options.seed)
        self._faults = Faults(comparison)

    @staticmethod
    def rules(options):
        detect = "" if options.before_detect else "detect = false\n"
        return Rules(config=f'[[lock_keys]]\nmatch = "*"\nfair = true\n{detect}')

    def run(self, fault_names):
        for number, name in enumerate(self._random.sample(fault_names, len(fault_names)), start=1):
            self._comparison.report.position = f"round {number}, {name}"
            self._run_round(f"round{number}", name)
        self._comparison.report.position = "the semaphore"
        check_script_runs(self._comparison.subject, self._random, self._comparison.report)
        self._comparison.compare_keys()

    def _run_round(self, prefix, fault_name):
        if fault_name in ("restart", "failover"):
            self._retake_around_lockgate(prefix)
        cases = draw_cases(self._random, prefix)
        batch = [f"{prefix}:one-of-100:{number}" for number in range(100)]
        for case in cases:
            self._create(case)
        self._create_batch(batch)
        # The first round begins before the nodes have met, and a node waits only for peers that it knows.
        self._comparison.subject.settle()
        backup = self._faults.back_up() if fault_name in ("restore", "flush-and-restore") else None
        for case in cases:
            self._change(case)
        deleter = self._random.randrange(2)
        self._comparison.run("DEL of 100 keys", lambda side: side.clients[deleter].delete(*batch))
        match fault_name:
            case "restart":
                self._faults.restart()
            case "failover":
                self._faults.fail_over()
            case "empty-restart":
                self._faults.restart_empty()
            case "restore":
                self._faults.restore(backup)
            case "flush-and-restore":
                self._faults.flush()
                self._faults.restore(backup)

    def _create(self, case):
        self._comparison.run(f"SET NX of {case.key}", case.create)
        self._facts.keys.add(case.key)
        if case.change == "nothing":
            self._facts.protected.add(case.key)

    def _change(self, case):
        self._comparison.run(f"the change of {case.key}", case.apply)
        if case.change == RELEASE:
            self._facts.released.add(case.value.encode())

    def _create_batch(self, keys):
        def create(side):
            pipeline = side.clients[0].pipeline(transaction=False)
            for key in keys:
                pipeline.set(key, "x", nx=True, px=LEASE_MS)
            return pipeline.execute()

        self._comparison.run("SET NX of 100 keys", create)
        self._facts.keys.update(keys)

    def _retake_around_lockgate(self, prefix):
        """Ends two locks through a node, and takes them again with the same values directly on Redis."""
        token = f"{self._random.getrandbits(128):032x}"
        values = {f"{prefix}:retaken:deleted": "1", f"{prefix}:retaken:released": token}
        self._facts.keys.update(values)

        def take_and_end(side):
            client = side.clients[0]
            taken = [client.set(key, value, nx=True, px=LEASE_MS) for key, value in values.items()]
            deleted, released = values
            return [*taken, client.delete(deleted), run_script(client, COMPARE_AND_DELETE, [released], token)]

        def retake(side):
            master_of = side.topology.master_of
            return [master_of(key).client.set(key, value, nx=True, px=LEASE_MS) for key, value in values.items()]

        self._comparison.run("locks that end", take_and_end)
        self._facts.released.add(token.encode())
        self._comparison.run("the same locks directly on Redis", retake)

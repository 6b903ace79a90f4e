"""A process that uses an installed package: package_driver.py, package-driver.mjs, the program in go-package or the testkit's package_driver.rs.

Requests and events are lines of JSON. `hold` starts a block, which then serves the requests that are sent `to` it: `guard`, a nested `hold`, and
`end`. With `is_any`, it holds one of its keys. A block reports `held` (with `key`, `fence`, `owner` and `waited`), `guarded`, `lost` and `done`.
`cancel` cancels a task, and `close` closes the locks. `contend` starts tasks that take turns until `stop`, and report `worked`, `cancelled` and
`failed`. Options are in seconds, and times are those of the system's monotonic clock. Errors have their names in Python.

`lead` runs a block for each term, which ends by itself after `lost`, and reports `done` when the call ends. `observe` reports each `leader`, with
its `value`, `owner` and `fence`, and then `done`. `leader` reports one.
"""

import collections
import itertools
import json
import os
import subprocess
import tempfile
import threading
from pathlib import Path

from application.expect import expect_equal
from servers.ports import HOST
from servers.processes import frozen
from servers.wait import TIMEOUT_S, Failure, eventually

from .go import build_go

CLIENTS = Path(__file__).resolve().parents[2]
PYTHON_LIBRARIES = ("threads", "asyncio")
RACE_OPTIONS = "halt_on_error=1 atexit_sleep_ms=0"
# A lock that is left behind with this lease outlasts every wait of a test.
LONG = {"ttl": 600, "wait": 600}


class Driver:
    def __init__(self, cleanup, projects, library, port, redis_py=None, **settings):
        """`redis_py` is the major version of an older redis-py."""
        self.library = library
        self.events = collections.defaultdict(list)
        self._ids = itertools.count(1)
        settings = json.dumps({"library": library, "mode": "plain", "host": HOST, "port": port, **settings})
        if library in PYTHON_LIBRARIES:
            command = [projects / "python/bin/python", "-B", CLIENTS / "python/package_driver.py", settings]
        elif library == "go":
            command = [build_go(projects).driver, settings]
        elif library == "rust":
            command = [Path(os.environ.get("RUST_EXAMPLES", projects.parent / "debug/examples")) / "package_driver", settings]
        else:
            command = ["node", CLIENTS / "node/package-driver.mjs", projects / "node", settings]
        self._errors = cleanup.enter_context(tempfile.TemporaryFile("w+"))  # noqa: SIM115 - `cleanup` closes it
        self._child = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *command],
            env={**os.environ, "GORACE": RACE_OPTIONS, "PYTHONPATH": str(projects / f"redis-py-{redis_py}") if redis_py else ""},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
        )
        self.pid = self._child.pid
        cleanup.callback(self.kill)
        threading.Thread(target=self._read_events, daemon=True).start()

    def _read_events(self):
        for event in map(json.loads, self._child.stdout):
            self.events[event["id"], event["event"]].append(event)

    def kill(self):
        self._child.kill()
        self._child.wait()
        print(self._read_errors(), end="")

    def _read_errors(self):
        self._errors.seek(0)
        return self._errors.read()

    def send(self, op, **request):
        print(json.dumps({"op": op, **request}), file=self._child.stdin, flush=True)

    def take(self, name, event):
        """Waits for such an event, and removes it."""
        try:
            eventually(f"{self.library} reports {event} for {name}", lambda: self.events[name, event])
        except Failure as failure:
            raise Failure(f"{failure}; its end: {self.events[name, 'done']}") from None
        return self.events[name, event].pop(0)

    def start(self, key, nesting=None, **options):
        block = Block(self, key, f"{key} #{next(self._ids)}")
        self.send("hold", id=block.name, key=key, options=options, **(nesting or {}))
        return block

    def start_any(self, keys, **options):
        return self.start(keys, {"is_any": True}, **options)

    def hold(self, key, **options):
        return self.start(key, **options).await_grant()

    def lead(self, key, value, **options):
        block = Block(self, key, f"{key} #{next(self._ids)}")
        self.send("lead", id=block.name, key=key, value=value, options=options)
        return block

    def frozen(self):
        return frozen(self._child)

    def expect_quiet_exit(self):
        self._child.stdin.close()
        expect_equal(f"the exit code of {self.library}", self._child.wait(TIMEOUT_S), 0)
        expect_equal(f"the error output of {self.library}", self._read_errors(), "")


class Block:
    def __init__(self, driver, key, name):
        self.key = key
        self.library = driver.library
        self.name = name
        self._driver = driver

    def await_grant(self):
        event = self._driver.take(self.name, "held")
        self.fence = event["fence"]
        self.owner = event["owner"]
        self.grant = event
        return self

    def await_loss(self):
        """Returns when the loss was reported."""
        return self._driver.take(self.name, "lost")["at"]

    def expect_no_grant(self):
        expect_equal(f"the grants of {self.name}", self._driver.events[self.name, "held"], [])

    def nest(self, key, **options):
        """The block awaits the new one."""
        return self._driver.start(key, {"to": self.name, "is_awaited": True}, **options)

    def spawn(self, key, **options):
        """The block starts a task with the new one."""
        return self._driver.start(key, {"to": self.name, "is_awaited": False}, **options)

    def through(self, key, **options):
        """The block starts a task, which takes the new one through the block's lock."""
        return self._driver.start(key, {"to": self.name, "is_awaited": False, "is_through": True}, **options)

    def guard(self, *command, error=None):
        self._driver.send("guard", to=self.name, command=command)
        expect_equal(f"the error of {command} in {self.name}", self._driver.take(self.name, "guarded")["error"], error)

    def cancel(self):
        self._driver.send("cancel", id=self.name)

    def send_end(self):
        self._driver.send("end", to=self.name)

    def leave(self):
        """Ends the block, and returns its `done` event."""
        self.send_end()
        return self._driver.take(self.name, "done")

    def end(self, error=None):
        self.send_end()
        self.expect_end(error)

    def expect_end(self, error, text=""):
        event = self._driver.take(self.name, "done")
        if event["error"] != error or text not in event.get("text", ""):
            raise Failure(f"expected that {self.name} ends with {error} {text!r}, but got {event}")

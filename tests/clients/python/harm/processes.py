"""Child processes that do not outlive the run."""

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from .report import Failure
from .wait import TIMEOUT_S, eventually

START_ATTEMPTS = 20


def clean_environment():
    """The environment without the developer's Lockgate settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("LOCKGATE_")}


class Process:
    """A server with a folder of its own. Subclasses define `_choose_ports`, `_prepare_command` and `_is_ready`."""

    def __init__(self, cleanup):
        self.folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="lockgate-test-")))
        self._child = None
        cleanup.callback(self.kill)
        # Another process can take a port before the server binds it, so retry with new ones.
        for _ in range(START_ATTEMPTS):
            self._choose_ports()
            if self._launch():
                return
        raise Failure(f"{type(self).__name__} does not start; its log ends with:\n{self.log()[-2000:]}")

    def start(self):
        """Starts the stopped process again, on the same ports."""
        eventually(f"{type(self).__name__} starts again", self._launch)

    def kill(self):
        if self._child:
            self._child.kill()
            self._child.wait()

    def terminate(self):
        self._child.terminate()
        self.await_exit()

    def await_exit(self):
        self._child.wait(TIMEOUT_S)

    def log(self):
        """The output of all runs of the process."""
        return (self.folder / "log").read_text(errors="replace")

    def is_asleep(self):
        """Whether no thread is running, ready to run, stopped or waiting for the disk."""
        for thread in Path(f"/proc/{self._child.pid}/task").iterdir():
            # A thread can end at any time.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                state = (thread / "stat").read_bytes().rpartition(b")")[2].split()[0]
                if state != b"S":
                    return False
        return True

    def _environment(self):
        return clean_environment()

    def _launch(self):
        # With this, the kernel ends the child even if the test itself gets SIGKILL.
        command = ["setpriv", "--pdeathsig", "KILL", *map(str, self._prepare_command())]
        with (self.folder / "log").open("ab") as log:
            self._child = subprocess.Popen(
                command, cwd=self.folder, env=self._environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        eventually(f"{type(self).__name__} is ready", lambda: self._child.poll() is not None or self._is_ready())
        return self._child.poll() is None

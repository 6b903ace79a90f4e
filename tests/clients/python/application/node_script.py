"""A script of tests/clients/node that answers lines on its standard input."""

import contextlib
import os
import select
import signal
import subprocess
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[2] / "node"
ANSWER_WITHIN_S = 120
EXIT_WITHIN_S = 10


class NodeScript:
    """The script must exit at the end of its input, so that it does not outlive a parent that was killed. Its temporary files go to `folder`."""

    def __init__(self, name: str, arguments: list[str], folder: Path) -> None:
        self._name = name
        self._unread = b""
        environment = {**os.environ, "TMPDIR": str(folder)}
        # Node.js would parse this bundle at startup.
        environment.pop("NODE_EXTRA_CA_CERTS", None)
        command = ["node", "--no-opt", str(SCRIPTS / name), *arguments]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, env=environment, process_group=0)

    def ask(self, line: str) -> str:
        assert self._process.stdin
        self._process.stdin.write(f"{line}\n".encode())
        return self.read_line()

    def read_line(self) -> str:
        assert self._process.stdout
        while b"\n" not in self._unread:
            if not select.select([self._process.stdout], [], [], ANSWER_WITHIN_S)[0]:
                raise TimeoutError(f"{self._name} did not answer within {ANSWER_WITHIN_S} s")
            if not (more := self._process.stdout.read(1 << 20)):
                raise OSError(f"{self._name} has exited")
            self._unread += more
        line, _, self._unread = self._unread.partition(b"\n")
        return line.decode()

    def close(self) -> None:
        assert self._process.stdin
        self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_WITHIN_S)
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

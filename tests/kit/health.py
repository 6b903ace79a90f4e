"""Runs the image's health check beside each kind of command, in a process namespace of its own as in a container.

    python tests/kit/health.py LOCKGATE-BINARY REDIS-URL
"""

import contextlib
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import time

CHECK = pathlib.Path(__file__).resolve().parents[2] / "scripts/container-health.sh"


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def is_healthy():
    return subprocess.run([CHECK, "--live", "--timeout", "1s"], capture_output=True, check=False).returncode == 0


def await_health():
    end = time.monotonic() + 60
    while not is_healthy():
        assert time.monotonic() < end, "the check keeps failing"


@contextlib.contextmanager
def lockgate(*words):
    with subprocess.Popen(["lockgate", *words], stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def main():
    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, "lockgate").symlink_to(pathlib.Path(sys.argv[1]).resolve())
        os.environ.update(PATH=f"{folder}:{os.environ['PATH']}", LOCKGATE_LISTEN=free_address(), LOCKGATE_UPSTREAM=sys.argv[2], LOCKGATE_ADMIN="off")
        assert not is_healthy(), "nothing runs"
        for words in ([], ["serve", "--fair", "exec"], ["--fair", "*", "--listen", free_address()]):
            with lockgate(*words) as server:
                await_health()
                server.send_signal(signal.SIGSTOP)
                assert not is_healthy(), f"a frozen server with {words}"
        address = free_address()
        with lockgate("serve", f"--listen={address}") as server:
            await_health()
            with lockgate("exec", "--connect", f"redis://{address}", "job", "--", "sh", "-c", "echo started; exec sleep 600") as job:
                assert job.stdout.readline() == b"started\n"
                server.send_signal(signal.SIGSTOP)
                assert not is_healthy(), "a job hides a frozen server"
        # It accepts connections and never answers, so the job keeps running.
        with (
            socket.create_server(("127.0.0.1", 0)) as elsewhere,
            lockgate("exec", "--connect", f"redis://127.0.0.1:{elsewhere.getsockname()[1]}", "job", "--", "true"),
            elsewhere.accept()[0],
        ):
            assert is_healthy(), "a job without a server"
    print("all of it works")


if __name__ == "__main__":
    main()

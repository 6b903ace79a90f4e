"""PostgreSQL, etcd and ZooKeeper from Debian's packages, on free loopback ports. Their data is in memory, so no disk slows them."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import urllib.request
from collections.abc import Callable
from pathlib import Path

from side_by_side import servers

from .driver import children

ZOOKEEPER_CLASS_PATH = "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-nop.jar"
# PostgreSQL does not run as root.
POSTGRES_USER = "postgres" if os.getuid() == 0 else None


class Member:
    """One server process, which ends with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, port: int, command: list[str], user: str | None = None):
        self.port = port
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, cwd="/", user=user, process_group=0)
        stack.callback(self.kill)

    def kill(self) -> None:
        for pid in [self.process.pid, *children(self.process.pid)] if self.process.poll() is None else []:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()


def _folder(stack: contextlib.ExitStack, user: str | None = None) -> Path:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lockgate-bench-", dir="/dev/shm")))
    if user:
        shutil.chown(folder, user)
    return folder


def _await(what: str, is_true: Callable[[], bool]) -> None:
    def attempt() -> bool:
        try:
            return is_true()
        except OSError:
            return False

    servers.wait_until(what, attempt)


def postgres_program(name: str) -> str:
    return str(max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}")))


def _run_postgres_tool(name: str, *arguments: str) -> bool:
    return subprocess.run([postgres_program(name), *arguments], capture_output=True, cwd="/", user=POSTGRES_USER, check=False).returncode == 0


def _postgres_options(member: Member) -> list[str]:
    return ["--host=127.0.0.1", f"--port={member.port}", "--username=bench"]


def start_postgres(stack: contextlib.ExitStack, primary: Member | None = None) -> Member:
    """A primary, or a standby of `primary`."""
    folder, port = str(_folder(stack, POSTGRES_USER)), servers.free_port()
    if primary:
        _run_postgres_tool("pg_basebackup", "-D", folder, "--write-recovery-conf", "--checkpoint=fast", *_postgres_options(primary))
    else:
        _run_postgres_tool("initdb", "-D", folder, "--username=bench", "--auth=trust")
    settings = ["--listen_addresses=127.0.0.1", "--max_connections=2100", "--unix_socket_directories="]
    member = Member(stack, port, [postgres_program("postgres"), "-D", folder, "-p", str(port), *settings], POSTGRES_USER)
    _await("PostgreSQL is ready", lambda: _run_postgres_tool("pg_isready", *_postgres_options(member)))
    return member


def promote_postgres(standby: Member) -> None:
    if not _run_postgres_tool("psql", *_postgres_options(standby), "--dbname=postgres", "--command=SELECT pg_promote()"):
        raise OSError("the standby was not promoted")


def start_etcd(stack: contextlib.ExitStack, count: int) -> list[Member]:
    peer_urls, members = [f"http://127.0.0.1:{servers.free_port()}" for _ in range(count)], []
    cluster = ",".join(f"m{number}={url}" for number, url in enumerate(peer_urls))
    for number, peer_url in enumerate(peer_urls):
        port = servers.free_port()
        members.append(Member(stack, port, [
            "etcd", f"--name=m{number}", f"--data-dir={_folder(stack)}", f"--initial-cluster={cluster}",
            f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}",
            f"--listen-client-urls=http://127.0.0.1:{port}", f"--advertise-client-urls=http://127.0.0.1:{port}",
        ]))
    return members


def is_etcd_leader(member: Member) -> bool:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{member.port}/v3/maintenance/status", b"{}", timeout=5) as response:
        status = json.load(response)
    return bool(status.get("leader") == status["header"]["member_id"])


def start_zookeeper(stack: contextlib.ExitStack, count: int) -> list[Member]:
    ensemble = "".join(f"server.{number}=127.0.0.1:{servers.free_port()}:{servers.free_port()}\n" for number in range(count))
    members = []
    for number in range(count):
        folder, port = _folder(stack), servers.free_port()
        (folder / "myid").write_text(str(number))
        (folder / "zoo.cfg").write_text(
            f"dataDir={folder}\nclientPortAddress=127.0.0.1\nclientPort={port}\nclientPortListenBacklog=1024\nmaxClientCnxns=0\n"
            f"admin.enableServer=false\ntickTime=2000\ninitLimit=10\nsyncLimit=5\n{ensemble if count > 1 else ''}"
        )
        main_class = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        members.append(Member(stack, port, ["java", "-Xmx1g", "-cp", ZOOKEEPER_CLASS_PATH, main_class, str(folder / "zoo.cfg")]))
    return members


def is_zookeeper_leader(member: Member) -> bool:
    with socket.create_connection(("127.0.0.1", member.port), timeout=5) as connection:
        connection.sendall(b"srvr")
        status = connection.makefile("rb").read()
    return b"Mode: leader" in status or b"Mode: standalone" in status


def await_leader(members: list[Member], is_leader: Callable[[Member], bool]) -> Member:
    _await("a leader is elected", lambda: any(map(is_leader, members)))
    return next(filter(is_leader, members))

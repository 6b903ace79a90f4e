"""Processes of the system's `redis-server`."""

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .ports import HOST, free_port
from .processes import Process
from .wait import TIMEOUT_S

MASTER_NAME = "main"
# So long that a stall of the machine starts no failover.
DOWN_AFTER_MS = 120_000


def connect_for_inspection(**address):
    """A client for the test's own commands, which waits out a stall and leaves retries to its caller."""
    return redis.Redis(**address, protocol=3, socket_timeout=TIMEOUT_S, retry=Retry(NoBackoff(), 0))


class _RedisProcess(Process):
    def _choose_ports(self):
        self.port = free_port()
        # Only this process can answer on the unix socket, whoever has got the port.
        self.client = connect_for_inspection(unix_socket_path=str(self.folder / "s"))

    def _listen_arguments(self):
        return ["--bind", HOST, "--port", self.port, "--unixsocket", self.folder / "s"]

    def _is_ready(self):
        return self.client.ping()


class Server(_RedisProcess):
    def __init__(self, cleanup, master=None):
        self.master = master
        super().__init__(cleanup)

    def _prepare_command(self):
        command = ["redis-server", *self._listen_arguments(), "--save", "", "--repl-diskless-sync-delay", 0]
        if self.master:
            command += ["--replicaof", HOST, self.master.port]
        return command

    def back_up(self):
        """Returns the content of an RDB file with the present data."""
        self.client.save()
        return (self.folder / "dump.rdb").read_bytes()

    def shut_down(self):
        """Stops the server, which saves its data as its last act. SIGTERM would leave the nodes up to 100 ms to catch up."""
        self.client.shutdown(save=True)
        self.await_exit()

    def replace_data(self, backup):
        """Sets what the stopped server loads at its next start: a backup, or nothing."""
        (self.folder / "dump.rdb").unlink(missing_ok=True)
        if backup:
            (self.folder / "dump.rdb").write_bytes(backup)


class ClusterServer(Server):
    def _choose_ports(self):
        super()._choose_ports()
        self.bus_port = free_port()

    def _prepare_command(self):
        cluster = ["--cluster-enabled", "yes", "--cluster-port", self.bus_port, "--cluster-node-timeout", DOWN_AFTER_MS]
        return super()._prepare_command() + cluster


class Sentinel(_RedisProcess):
    def __init__(self, cleanup, master):
        self._first_master = master
        super().__init__(cleanup)
        # Short periods make a failover quick. By default, a stall of 2 s suspends a Sentinel for 30 s.
        for timer, ms in [("info-period", 100), ("publish-period", 100), ("tilt-trigger", DOWN_AFTER_MS)]:
            self.client.execute_command("SENTINEL", "DEBUG", timer, ms)

    def _prepare_command(self):
        config = self.folder / "sentinel.conf"
        config.write_text(
            f"sentinel monitor {MASTER_NAME} {HOST} {self._first_master.port} 1\n"
            f"sentinel down-after-milliseconds {MASTER_NAME} {DOWN_AFTER_MS}\n"
        )
        return ["redis-server", config, "--sentinel", *self._listen_arguments()]

    def master_port(self):
        return int(self.client.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER_NAME)[1])

    def request_failover(self):
        self.client.execute_command("SENTINEL", "FAILOVER", MASTER_NAME)

"""Sets up docs/deploy/production.md from the files on that page, and runs the scripts of configs/ and the commands of the runbooks on it.

    unshare --net python tests/kit/guide.py LOCKGATE-BINARY

The guide's five addresses are all on the loopback of the private network, and its folders are in a temporary one.
"""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time

import redis

ROOT = pathlib.Path(__file__).resolve().parents[2]
GUIDE = (ROOT / "docs/deploy/production.md").read_text()
RUNBOOKS = ROOT / "docs/runbooks"
SERVERS = ("10.0.0.11", "10.0.0.12", "10.0.0.13")
NODES = ("10.0.0.21", "10.0.0.22")
ADMIN_PASSWORD = "change-me-admin"
PATIENCE_S = 120
# An error reply that redis-cli prints although it exits with 0, and the advice of a command that is used wrongly.
ERROR = re.compile(r"^(\(error\)|ERR|NOPERM|NOAUTH|WRONGPASS|AUTH failed|Usage:)", re.MULTILINE)


def eventually(what, look):
    end = time.monotonic() + PATIENCE_S
    last = None
    while time.monotonic() < end:
        try:
            if found := look():
                return found
        except (OSError, redis.RedisError) as error:
            last = error
        time.sleep(0.1)
    raise AssertionError(f"this did not come about: {what} ({last})")


def ask(host, port, *words):
    with redis.Redis(host, port, username="admin", password=ADMIN_PASSWORD, decode_responses=True, protocol=2, retry=None) as client:
        return client.execute_command(*words)


def file_in_guide(path):
    return re.search(rf"^`{re.escape(path)}`[^\n]*:\n\n```\w+\n(.*?)```", GUIDE, re.MULTILINE | re.DOTALL)[1]


def commands_in(text):
    return [re.sub(r"\s+# .*", "", line) for line in re.findall(r"^\$ (.*)", text, re.MULTILINE)]


class Deployment:
    def __init__(self, folder, lockgate):
        self.folder = folder
        self.processes = {}
        (folder / "bin").mkdir()
        (folder / "bin/lockgate").symlink_to(pathlib.Path(lockgate).resolve())
        (folder / "bin/lockgate-backup").symlink_to(ROOT / "configs/backup/lockgate-backup")
        (folder / "configs").symlink_to(ROOT / "configs")
        self.environment = {
            "PATH": f"{folder}/bin:{os.environ['PATH']}",
            "BACKUP_CONFIG": str(self.write("backup.conf", file_in_guide("/etc/lockgate/backup.conf"))),
            "BACKUP_FOLDER": str(folder / "backups"),
        }
        self.secrets = dict(line.split("=") for line in file_in_guide("/etc/lockgate/secrets.env").split())

    def write(self, name, text):
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return path

    def set_up(self):
        self.shell("ip link set lo up")
        for host in (*SERVERS, *NODES):
            self.shell(f"ip address add {host}/32 dev lo")
        for host in SERVERS:
            self.write(f"{host}/users.acl", file_in_guide("/etc/redis/users.acl"))
            for name in ("redis.conf", "sentinel.conf"):
                text = re.sub(rf"(bind|announce-ip) {SERVERS[0]}", rf"\1 {host}", file_in_guide(f"/etc/redis/{name}"))
                text = re.sub("/etc/redis|/var/lib/redis", str(self.folder / host), text)
                if name == "redis.conf":
                    # Otherwise each backup and each full copy would begin with a pause of 5 s.
                    text += "repl-diskless-sync-delay 0\n" + ("" if host == SERVERS[0] else f"replicaof {SERVERS[0]} 6379\n")
                self.write(f"{host}/{name}", text)
            self.start_redis(host)
        eventually("two replicas", lambda: ask(SERVERS[0], 6379, "INFO")["connected_slaves"] == 2)
        for host in SERVERS:
            self.start(f"sentinel-{host}", "redis-server", f"{host}/sentinel.conf", "--sentinel")
        self.await_replicas()
        for host in NODES:
            self.write(f"{host}.toml", file_in_guide("/etc/lockgate/lockgate.toml").replace(NODES[0], host).replace("0.0.0.0", host))
        # The runbooks use the admin server on the loopback, and an audit log, which the guide leaves off.
        features = {"LOCKGATE_ADMIN": "127.0.0.1:7380", "LOCKGATE_AUDIT__FILE": "audit.jsonl"}
        for host, more in zip(NODES, (features, {"LOCKGATE_ADMIN": "off"})):
            self.start(host, "lockgate", "serve", "--config", f"{host}.toml", **self.secrets, **more)
        eventually("two nodes", lambda: all(len(ask(host, 7379, "LOCK.NODES")) == 2 for host in NODES))
        eventually("the nodes grant", lambda: all("starting" not in str(ask(host, 7379, "LOCK.HEALTH")) for host in NODES))

    def start(self, name, *words, **variables):
        with open(self.folder / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(words, cwd=self.folder, env=self.environment | variables, stdout=log, stderr=log)

    def start_redis(self, host):
        self.start(host, "redis-server", f"{host}/redis.conf")

    def stop(self, name, how=signal.SIGTERM):
        process = self.processes.pop(name)
        process.send_signal(how)
        process.wait()

    def master(self):
        return ask(SERVERS[0], 26379, "SENTINEL", "get-master-addr-by-name", "main")[0]

    def master_flags(self, host: str) -> str:
        fields = ask(host, 26379, "SENTINEL", "master", "main")
        return fields[fields.index("flags") + 1]

    def replicas(self):
        return [host for host in SERVERS if host != self.master()]

    def await_replicas(self):
        def is_settled():
            master = self.master()
            links = [ask(host, 6379, "INFO") for host in self.replicas()]
            known = [dict(zip(it[::2], it[1::2])) for host in SERVERS for it in ask(host, 26379, "SENTINEL", "replicas", "main")]
            # A Sentinel that has not yet seen a restarted replica as such would undo its promotion.
            runs = {it.get("run_id") for it in links}
            return (
                all((it.get("master_host"), it.get("master_link_status")) == (master, "up") for it in links)
                and sum(it["flags"] == it["role-reported"] == "slave" and it["runid"] in runs for it in known) == 2 * len(SERVERS)
                and all(ask(host, 26379, "SENTINEL", "ckquorum", "main").startswith("OK 3") for host in SERVERS)
                and all(ask(host, 26379, "SENTINEL", "get-master-addr-by-name", "main")[0] == master for host in SERVERS)
            )

        eventually("a master with two replicas", is_settled)

    def attempt(self, command, **variables):
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=self.folder,
            env=self.environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        return done.returncode, done.stdout

    def shell(self, command, **variables):
        status, output = self.attempt(command, **variables)
        print(f"$ {command}\n{output[:300]}", flush=True)
        assert status == 0 and not ERROR.search(output), f"{command}: exit status {status}\n{output}"
        return output

    def assert_fails(self, command, reason, **variables):
        status, output = self.attempt(command, **variables)
        assert status == 1 and reason in output, f"{command}: exit status {status}\n{output}"

    def follow(self, command):
        """Runs a runbook's command with the hosts and credentials that docs/operate/troubleshooting.md says to add."""
        master = self.master()
        variables = {"REDISCLI_AUTH": ADMIN_PASSWORD, "LOCKGATE_CONNECT": f"redis://admin:{ADMIN_PASSWORD}@{NODES[0]}:7379"}
        if command.startswith("redis-cli"):
            command = re.sub(r"\bwrong-master -p", f"{self.replicas()[0]} -p", command)
            command = re.sub(r"REPLICAOF \S+", f"REPLICAOF {master}", command)
            host = "" if " -h " in command else f"-h {NODES[0] if '-p 7379' in command else master}"
            command = command.replace("redis-cli", f"redis-cli -e {host} --user admin")
            # The machine's limit on open files may be too low for the example.
            command = re.sub(r"maxclients \d+", "maxclients 900", command)
            command = command.replace("old-password", "change-me-app")
        elif command.startswith("curl"):
            command += f" --fail-with-body -H 'authorization: Bearer {self.secrets['ADMIN_TOKEN']}'"
        elif command.startswith(("lockgate check", "lockgate config", "lockgate ping")):
            variables = self.secrets
            command = command.replace("/etc/lockgate/lockgate.toml", f"{NODES[0]}.toml")
        elif command.startswith(("systemctl", "journalctl")):
            unit = re.search(r"lockgate\S*", command)[0]
            assert (ROOT / f"configs/systemd/{unit}.service").exists(), command
            return ""
        return self.shell(command.replace("/var/lib/redis", master), **variables)


def check_guide(deployment):
    """The commands of the guide's consoles, apart from those around the master's stop. The drill causes a failover instead."""
    commands = commands_in(GUIDE)
    for command in commands:
        if "failover-drill.sh" not in command and not command.startswith("export "):
            deployment.shell(command, REDISCLI_AUTH="change-me-app")
    example = re.search(r"```python\n(.*?)```", GUIDE, re.DOTALL)[1]
    assert "I have the lock" in deployment.shell(f"{sys.executable} {deployment.write('example.py', example)}")
    (drill,) = [command for command in commands if "failover-drill.sh" in command]
    assert "the held one stands" in deployment.shell(drill)
    deployment.await_replicas()


def check_errors_name_their_cause(deployment):
    settings = file_in_guide("/etc/lockgate/backup.conf")
    for name, text, reason in (
        ("password", settings.replace("change-me-backup", "wrong"), "as backup: AUTH failed: WRONGPASS"),
        ("user", settings.replace("BACKUP_USER", "#"), "as default: AUTH failed: WRONGPASS"),
        ("master", settings + "BACKUP_MASTER=other\n", "it knows no such master"),
        ("port", settings + "BACKUP_SENTINELS=10.0.0.11:1\n", "Connection refused"),
    ):
        deployment.assert_fails("lockgate-backup run", reason, BACKUP_CONFIG=str(deployment.write(f"wrong-{name}.conf", text)))
    (deployment.folder / "new.rdb").write_bytes(b"REDIS0099\xff" + bytes(8))
    deployment.assert_fails("lockgate-backup drill new.rdb", "RDB format version 99")
    deployment.assert_fails("configs/redis/failover-drill.sh 10.0.0.11 10.0.0.21", "WRONGPASS", REDISCLI_AUTH=ADMIN_PASSWORD)


def check_backup_with_sentinels_that_have_only_a_password(deployment):
    for host in SERVERS:
        ask(host, 26379, "ACL", "SETUSER", "backup", "off")
        ask(host, 26379, "ACL", "SETUSER", "default", "on", "resetpass", ">change-me-backup", "+@all")
    deployment.shell("lockgate-backup run")
    for host in SERVERS:
        ask(host, 26379, "ACL", "SETUSER", "backup", "on")
        ask(host, 26379, "ACL", "SETUSER", "default", "off")


def prepare_incidents(deployment):
    """The lock, the overlap and the log entry that the runbooks' examples name."""
    for owner in ("late", "next"):
        ask(NODES[0], 7379, "LOCK.ACQUIRE", "lock:orders:2", owner, "TTL", 200, "WAIT", 10000)
    ask(NODES[0], 7379, "LOCK.RELEASE", "lock:orders:2", "late")
    ask(NODES[0], 7379, "LOCK.ACQUIRE", "lock:orders:1", "ann", "TTL", 600000)
    deployment.attempt(f"redis-cli -h {NODES[0]} -p 7379 --user app PING", REDISCLI_AUTH="wrong")


def check_runbooks(deployment):
    for page in (*sorted(RUNBOOKS.glob("*.md")), ROOT / "docs/operate/troubleshooting.md"):
        prepare_incidents(deployment)
        for command in commands_in(page.read_text()):
            if "CLIENT KILL ADDR" in command:
                with redis.Redis(NODES[0], 7379, username="admin", password=ADMIN_PASSWORD, single_connection_client=True) as intruder:
                    assert deployment.follow(re.sub(r"\S+$", intruder.client_info()["addr"], command)).strip() == "1"
            elif "SENTINEL failover" not in command:
                deployment.follow(command)
        ask(NODES[0], 7379, "LOCK.CONFIG", "SETALL", "mode", "on")


def check_restore(deployment):
    """The runbook's steps around its commands. Those for containers are run by tests/kubernetes."""
    page = (ROOT / "docs/operate/backup.md").read_text().partition("### In the deployment kit")[0]
    master = deployment.master()
    replicas = deployment.replicas()
    ask(master, 6379, "SET", "fruit", "apple")
    eventually("the replicas have it", lambda: all(ask(host, 6379, "GET", "fruit") for host in replicas))
    for command in commands_in(page):
        if not command.startswith("lockgate-backup restore"):
            deployment.follow(command)
            continue
        ask(master, 6379, "SET", "fruit", "pear")
        assert ask(NODES[0], 7379, "LOCK.ACQUIRE", "lock:since-backup", "ann", "TTL", 600000)
        for host in (*replicas, master):
            deployment.stop(host)
        deployment.follow(command)
        deployment.start_redis(master)
        eventually("the master has started", lambda: ask(master, 6379, "PING"))
        eventually("the Sentinels see it", lambda: all(deployment.master_flags(host) == "master" for host in SERVERS))
        for host in replicas:
            deployment.start_redis(host)
        deployment.await_replicas()
        eventually("the data is restored", lambda: all(ask(host, 6379, "GET", "fruit") == "apple" for host in SERVERS))
        eventually("the lock is restored", lambda: ask(NODES[0], 7379, "LOCK.RELEASE", "lock:since-backup", "ann") == 1)
    # A restart must not undo what the runbook for a security incident has changed.
    assert ask(master, 6379, "AUTH", "app", "new-password")


def check_manual_failover(deployment):
    """It comes last, so that nothing has to wait for the former master to become a replica."""
    (command,) = [it for it in commands_in((RUNBOOKS / "failover.md").read_text()) if "SENTINEL failover" in it]
    command = command.replace("redis-cli", f"redis-cli -e -h {SERVERS[0]} --user admin")
    deployment.await_replicas()
    before = deployment.master()
    eventually("the failover starts", lambda: deployment.attempt(command, REDISCLI_AUTH=ADMIN_PASSWORD)[0] == 0)
    eventually("another master", lambda: deployment.master() != before)


def main():
    folder = pathlib.Path(tempfile.mkdtemp(prefix="lockgate-guide-"))
    deployment = Deployment(folder, sys.argv[1])
    try:
        deployment.set_up()
        check_guide(deployment)
        check_errors_name_their_cause(deployment)
        check_backup_with_sentinels_that_have_only_a_password(deployment)
        check_runbooks(deployment)
        check_restore(deployment)
        check_manual_failover(deployment)
    except BaseException:
        for log in sorted(folder.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()[-1500:]}", file=sys.stderr)
        raise
    finally:
        for name in list(deployment.processes):
            deployment.stop(name, signal.SIGKILL)
        shutil.rmtree(folder)
    print("all of it works")


if __name__ == "__main__":
    main()

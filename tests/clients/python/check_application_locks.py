"""Takes the locks of real applications through two nodes and an empty restart: under `--fair '*'`, and then with the rules that
`lockgate learn` has printed. `learn` has to have predicted each outcome, and the result has to be
the table in docs/start/libraries.md."""

import argparse
import contextlib
import json
import random
import signal
import string
import subprocess
import sys
import tempfile
from pathlib import Path

from application_locks.locks import APPLICATIONS
from harm.deployment import Deployment, Rules
from servers.ports import HOST
from servers.processes import clean_environment
from servers.topologies import OneServer
from servers.wait import TIMEOUT_S, eventually

MANUAL = Path(__file__).resolve().parents[3] / "docs/start/libraries.md"
DETECT = ("--fair", "*")
RELEASES = 10
HELD = 5


def emails(count, rng):
    def word():
        return "".join(rng.choices(string.ascii_lowercase, k=6))

    return [f"{word()}.{word()}@{word()}.example" for _ in range(count)]


def use_locks(client, rng):
    for application in APPLICATIONS:
        for name in emails(RELEASES, rng):
            application.take(client, name)()


def learn(binary, rules, *flags, nodes=None):
    """The output of `learn` under `rules`. The applications connect to Redis, or to nodes with the rules `nodes`."""
    with contextlib.ExitStack() as cleanup:
        topology = OneServer(cleanup)
        client, server = Deployment(cleanup, topology, nodes and binary, nodes).clients[0], topology.masters[0]
        config = cleanup.enter_context(tempfile.NamedTemporaryFile("w", encoding="utf-8"))
        print(rules.config, file=config, flush=True)
        command = [binary, "learn", *rules.arguments, *flags, "--config", config.name, "--duration", "10m", "--connect", f"{HOST}:{server.port}"]
        process = cleanup.enter_context(subprocess.Popen(command, env=clean_environment(), stdout=subprocess.PIPE, text=True))
        cleanup.callback(process.kill)

        def monitors():
            return [entry for entry in server.client.client_list() if entry["cmd"] == "monitor"]

        eventually("learn watches", monitors)
        use_locks(client, random.Random(2))
        eventually("learn has read everything", lambda: has_read_all(monitors()[0]))
        process.send_signal(signal.SIGINT)
        return process.communicate(timeout=TIMEOUT_S)[0]


def learn_rules(binary, nodes=None):
    report = learn(binary, Rules(DETECT), nodes=nodes)
    print(report)
    assert any("huey" in line and "no rule can" in line for line in report.splitlines())
    return report[report.index("[[lock_keys]]") :]


def find_predicted(binary, rules):
    """The titles of the applications whose locks `learn` calls protected."""
    groups, rng, predicted = json.loads(learn(binary, rules, "--json")), random.Random(2), set()
    with contextlib.ExitStack() as cleanup:
        client = Deployment(cleanup, OneServer(cleanup)).clients[0]
        for application in APPLICATIONS:
            release = application.take(client, emails(RELEASES, rng)[0])
            matching = [group for group in groups if client.keys(group["match"])]
            assert matching, f"learn has overlooked {application.title}"
            assert not any(b"SOURCE_KEY" in key for group in matching for key in client.keys(group["match"])), "a rule covers data"
            if all(group["protected"] for group in matching):
                predicted.add(application.title)
            release()
            client.flushall()
    return predicted


def has_read_all(monitor):
    """Whether the kernel has no unread bytes for this client of Redis."""
    port = f":{int(monitor['addr'].rsplit(':', 1)[1]):04X}"
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return all(int(queue, 16) == 0 for fields in sockets if port in fields[1] + fields[2] for queue in fields[4].split(":"))


def find_protected(binary, rules, rng):
    """The titles of the applications whose new locks refuse a rival after the restart."""
    with contextlib.ExitStack() as cleanup:
        deployment = Deployment(cleanup, OneServer(cleanup), binary, rules)
        holder, rival = deployment.clients
        use_locks(holder, rng)
        deployment.settle()
        names = {application: emails(1 if application.has_one_lock else HELD, rng) for application in APPLICATIONS}
        # Some locks release themselves when they are collected.
        releases = [application.take(holder, name) for application in APPLICATIONS for name in names[application]]
        assert all(releases)
        deployment.topology.restart_empty()
        deployment.settle()
        protected = {app.title for app in APPLICATIONS if not any(app.take(rival, name) for name in names[app])}
        releases.clear()
        return protected


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lockgate", required=True)
    binary, rng = str(Path(parser.parse_args().lockgate).resolve()), random.Random(1)
    unaided = find_protected(binary, Rules(DETECT), rng)
    rules = learn_rules(binary)
    assert learn_rules(binary, Rules(DETECT)) == rules, "the nodes' own commands change what learn advises"
    with_rules = find_protected(binary, Rules(DETECT, rules), rng)
    for protected, its_rules in [(unaided, Rules(DETECT)), (with_rules, Rules(DETECT, rules))]:
        assert not (wrong := protected ^ find_predicted(binary, its_rules)), f"learn is wrong about {wrong}"
    assert unaided <= with_rules, f"the rules of learn leave {unaided - with_rules} unprotected"
    titles = [application.title for application in APPLICATIONS]
    rows = {"under `--fair '*'`": unaided, "with the rules of `learn`": with_rules - unaided, "never": set(titles) - with_rules}
    table = "| Protected | Locks |\n|---|---|\n"
    for when, locks in rows.items():
        table += f"| {when} | {'; '.join(title for title in titles if title in locks)} |\n"
    if f"\n{table}\n" not in MANUAL.read_text():
        sys.exit(f"{MANUAL} should have:\n{table}")


main()

"""The fast proofs: which of them a mutant is shown, in which order, and what came of it."""
import dataclasses
import json
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import time

import lua


@dataclasses.dataclass(frozen=True)
class Proof:
    """Tests of one test program. Those that catch most in the shortest time come first: a mutant that is caught is not shown the rest."""

    name: str
    words: tuple
    environment: tuple = ()
    # Tests with these in their names are left out.
    without: tuple = ()
    # The name of a library of the workspace, or of a file in tests/.
    program: str = "lockgate_sim"
    # What takes more of a processor does not end by itself: it is caught.
    cpu_s: int = 60
    # How long it takes at most on a machine that has other things to do; the same.
    limit_s: int = 300


CONFORMANCE = ("every_script", "claims", "denied_commands", "foreign_data")
SCRIPTS = Proof("scripts", tuple(f"conformance::{name}" for name in CONFORMANCE))
DAYS = Proof("days", ("process::invariants_hold",), (("LOCKGATE_RUNS", "8"),), cpu_s=300, limit_s=600)
EXACT = Proof("exact models", ("conformance::exact",))
MODES = Proof("modes", ("process::modes",), cpu_s=300, limit_s=600)
SHARED_QUORUM = Proof("readers on a quorum", ("quorum::shared",))
BATCHES = Proof("batches", ("conformance::batches",))
SCRIPTED = ("busy_key", "fence", "lease_loss", "library_locks", "new_nodes", "panics", "recovery", "scripted", "stuck_locks")
SCENARIOS = Proof("scenarios", tuple(f"process::{name}" for name in SCRIPTED))
TWIN = Proof("twin", ("process::twin",), (("LOCKGATE_RUNS", "3"),), cpu_s=120)
QUORUM = Proof("lives of a quorum", ("quorum::",), (("LOCKGATE_SEEDS", "15"),), cpu_s=120)
FOR_LUA = [SCENARIOS, BATCHES, SCRIPTS, EXACT, TWIN, DAYS, MODES]
QUORUM_FILES = ("key_state.lua", "lib/turns.lua")
GROUP_FILES = (
    "acquire_shared.lua", "release_shared.lua", "read_group.lua", "guard.lua",
    "lib/admit.lua", "lib/group.lua", "lib/group_hold.lua", "lib/join.lua",
)


def for_lua(file: str) -> list[Proof]:
    """A script with an exact model of its own must be caught by that alone."""
    if file in lua.EXACTLY_MODELLED:
        return [dataclasses.replace(EXACT, words=(f"{EXACT.words[0]}::{file.removesuffix('.lua')}",))]
    if file in QUORUM_FILES:
        return [EXACT, QUORUM]
    return [MODES, SHARED_QUORUM] if file in GROUP_FILES else FOR_LUA


CRATES = ("core", "store", "node", "locks", "recovery", "libraries", "inspect", "engine")
UNITS = [Proof("unit tests", (), program=f"lockgate_{crate}") for crate in CRATES]
FEW_DAYS = Proof("days", ("process::invariants_hold", "process::modes"), (("LOCKGATE_RUNS", "3"),), cpu_s=120)
# What CI plays of days.
MORE_DAYS = Proof("more days", ("process::invariants_hold",), cpu_s=300, limit_s=900)


def for_rust(file, is_brief):
    """What a change of that file is shown: whatever runs it."""
    if "/quorum/" in file:
        return [*UNITS, QUORUM]
    of_scripts = [SCRIPTS] * ("crates/store/" in file)
    whole = [] if is_brief else [MORE_DAYS]
    return [*UNITS, *of_scripts, SCENARIOS, TWIN, FEW_DAYS, *whole]


# Tests of the whole program on real servers, by what they are about.
# In tests/behaviour, a test is named after its upstream.
BEHAVIOUR = "behaviour/one_server"
ON_QUORUM = ("behaviour/quorum", "upstream/quorum")
OF_ALL = (BEHAVIOUR, "locks/grant", "locks/queue")
WITH_SERVERS = {
    **dict.fromkeys(QUORUM_FILES, ON_QUORUM),
    **dict.fromkeys(("lib/snapshot.lua", "number", "read.lua", "restore.lua", "replace.lua", "roster.lua"), ("upstream/recovery",)),
    "probe.lua": ("locks/data", "locks/fair"),
    "lib/clock.lua": ("upstream/managed", *OF_ALL),
    "crates/core/src/recovery": ("upstream/recovery",),
    "crates/core/src/detect": ("locks/data",),
    "crates/core/src/fair": (BEHAVIOUR, "locks/fair"),
    "crates/libraries/src/logic/detection": ("locks/data",),
    "crates/libraries/src/logic/fair": (BEHAVIOUR, "locks/fair"),
    "crates/store/src/recovery": (BEHAVIOUR, "locks/data", "upstream/recovery"),
    "crates/store/src/forwarded": (BEHAVIOUR, "locks/data", "upstream/recovery"),
    "crates/store/src/permits": ("upstream/recovery", "upstream/split_brain"),
    "crates/recovery": ("upstream/recovery",),
    "crates/libraries/src/detection": ("locks/data",),
    "crates/libraries/src/fair": (BEHAVIOUR, "locks/fair"),
    "crates/libraries/src/forwarded": (BEHAVIOUR, "locks/data", "locks/fair", "upstream/recovery"),
    "crates/store/src/quorum": ON_QUORUM,
    "crates/store/src/nodes": ("locks/nodes", "locks/crash"),
    "crates/locks/src/call/acquire": (*OF_ALL, "security/users", "locks/wait_replicas"),
    "crates/locks/src/deadlock": (BEHAVIOUR, "locks/deadlocks"),
    "crates/locks/src/renewal": (BEHAVIOUR, "locks/grant", "locks/self_repair", "locks/upstream", "proxy/connection_limits"),
    "crates/locks/src/holds/keepalives": (BEHAVIOUR, "locks/grant", "locks/self_repair", "locks/upstream"),
    "crates/locks/src/holds": ("operations/events",),
    "crates/inspect/src/expiry": ("operations/events",),
    "crates/locks/src/logic/deadlock": (BEHAVIOUR, "locks/deadlocks"),
    "crates/inspect/src/query/listing": (BEHAVIOUR, "operations/locks_cli", *ON_QUORUM),
    "crates/locks/src/call/grants": ("locks/wait_replicas",),
    "crates/locks/src/confirmation": ("locks/wait_replicas", "upstream/split_brain"),
    "crates/inspect/src/reports": ("operations/config", "operations/health", "operations/admin"),
    "crates/inspect/src/stats/shadow": (BEHAVIOUR, "locks/modes", "locks/set_nx"),
    "crates/inspect/src/stats": ("operations/events", "operations/admin", BEHAVIOUR),
    "crates/engine/src/service": (*OF_ALL, "locks/engine"),
    "crates/node/src/peers/membership": ("locks/nodes", "locks/queue"),
    "crates/locks/src/cleanup": ("locks/nodes", "locks/crash"),
    "crates/node/src/peers": ("locks/nodes", "locks/queue"),
    "crates/inspect/src/query": (BEHAVIOUR, "locks/queue", "locks/nodes"),
    "crates/engine/src/watch": ("locks/hints", "locks/nodes", "upstream/unusable", "operations/health"),
    "crates/libraries/src/set_nx": (BEHAVIOUR, "locks/set_nx", "locks/set_nx_queue"),
}
# These tests mostly wait.
SERVER_ENVIRONMENT = (("RUST_TEST_THREADS", "8"),)
# These run under load, or need a browser or the drivers of other languages.
HEAVY_TESTS = ("under_load", "applications::", "programs::", "other_languages::", "redissons_", "shared_connection::")


def server_proof(name):
    program, tests = name.split("/")
    word = tests if program == "behaviour" else tests + "::"
    return Proof(name, (word,), SERVER_ENVIRONMENT, HEAVY_TESTS, program, cpu_s=300, limit_s=1200)


def with_servers(file):
    """What a change of that file is shown that no fast proof notices."""
    if file in lua.EXACTLY_MODELLED:
        return []
    programs = next((programs for place, programs in WITH_SERVERS.items() if file.startswith(place)), OF_ALL)
    return [server_proof(name) for name in programs]


@dataclasses.dataclass(frozen=True)
class Outcome:
    # The proof that failed; none where all passed.
    caught_by: str | None
    seconds: float
    # What the proof said that failed.
    told: str = ""


@dataclasses.dataclass(frozen=True)
class Built:
    """Test programs by name, or what does not compile."""

    programs: dict
    # Pairs of a file and a line.
    errors: frozenset
    # What the compiler says of it.
    told: str


def lines_of(span):
    """Where something stands that the compiler tells of, and the macros around it."""
    while span:
        yield from ((span["file_name"], number) for number in range(span["line_start"], span["line_end"] + 1))
        span = span["expansion"] and span["expansion"]["span"]


def built(folder, environment, programs):
    command = ["cargo", "test", "--locked", "--workspace", "--profile", "suite", "--no-run", "--message-format=json"]
    for program in programs:
        command += ["--lib"] if program == "--lib" else ["--test", program]
    done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    paths, errors, told = {}, set(), []
    for line in done.stdout.splitlines():
        message = json.loads(line)
        if message.get("reason") == "compiler-artifact" and message["profile"]["test"] and message["executable"]:
            paths[message["target"]["name"]] = message["executable"]
        elif message.get("reason") == "compiler-message" and message["message"]["level"] == "error":
            told.append(message["message"]["rendered"])
            for span in message["message"]["spans"]:
                errors.update(lines_of(span) if span["is_primary"] else [])
    if done.returncode and not errors:
        sys.exit("the tree does not build:\n" + "\n".join(told) + done.stderr)
    return Built(paths, frozenset(errors) if done.returncode else frozenset(), "\n".join(told))


# A change may make a loop fill all memory there is.
MEMORY_MAX = 8 << 30


def passes(proof, programs, folder, environment):
    """Whether its tests pass, whether they ended by themselves, and what they said. Whatever they have begun ends with them."""
    told = tempfile.TemporaryFile()
    environment = dict(environment, RUST_BACKTRACE="0", LOCKGATE_FAILURES_MAX="1", **dict(proof.environment))

    def bounded():
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_MAX, MEMORY_MAX))
        resource.setrlimit(resource.RLIMIT_CPU, (proof.cpu_s, proof.cpu_s))

    child = subprocess.Popen(
        [programs[proof.program], "--quiet", *proof.words, *(f"--skip={word}" for word in proof.without)],
        cwd=folder, env=environment, start_new_session=True, preexec_fn=bounded,
        stdin=subprocess.DEVNULL, stdout=told, stderr=told,
    )
    status = None
    try:
        status = child.wait(timeout=proof.limit_s)
    except subprocess.TimeoutExpired:
        pass
    finally:
        try:
            os.killpg(child.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        child.wait()
    told.seek(0)
    has_ended = status not in (None, -signal.SIGXCPU, -signal.SIGKILL)
    output = told.read().decode(errors="replace")
    if "running 0 tests" in output:
        sys.exit(f"no test of {proof.program} matches {proof.words}")
    return status == 0, has_ended, output


def failed_tests(output: str) -> tuple[str, ...]:
    return tuple(re.findall(r"^---- (\S+) stdout ----$", output, re.MULTILINE))


def shown_to(proofs, programs, folder, environment):
    began = time.monotonic()
    for proof in proofs:
        has_passed, has_ended, told = passes(proof, programs, folder, environment)
        # A flaky test must not count as having caught the mutant.
        failed = failed_tests(told)
        if len(failed) == 1 and passes(dataclasses.replace(proof, words=failed), programs, folder, environment)[0]:
            print(f"{told}\n{failed[0]} is flaky: it has failed only once", file=sys.stderr, flush=True)
        elif not has_passed:
            return Outcome(proof.name if has_ended else f"{proof.name} (no end)", time.monotonic() - began, told)
    return Outcome(None, time.monotonic() - began)

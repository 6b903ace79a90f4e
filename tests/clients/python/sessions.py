"""redis-py and Valkey GLIDE with the settings of the manual. tests/upstream/client_libraries/driver.rs describes the requests."""

import os
import sys
import threading
from functools import partial

import glide_sync
import redis
from redis_py_program import Program

# Longer than any test, so that a slow machine ends no lock.
LEASE_MS = "1200000"
UNLOCK_SCRIPT = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"

sessions = {}
programs = {}
output = threading.Lock()
# GLIDE logs to standard output.
replies = os.fdopen(os.dup(sys.stdout.fileno()), "w")
os.dup2(sys.stderr.fileno(), sys.stdout.fileno())


def connect_redis_py(mode, master, addresses):
    if mode == "sentinel":
        client = redis.Sentinel(addresses).master_for(master)
    elif mode.startswith("cluster"):
        # By default, a client that is idle during a stop knows only the nodes of its last slot map.
        nodes = [redis.cluster.ClusterNode(*address) for address in addresses]
        reads = redis.cluster.LoadBalancingStrategy.ROUND_ROBIN if mode == "cluster-replica" else None
        return redis.RedisCluster(startup_nodes=nodes, dynamic_startup_nodes=False, load_balancing_strategy=reads)
    else:
        client = redis.Redis(*addresses[0])
    client.ping()
    return client


def call_redis_py(client: redis.Redis | redis.RedisCluster, key: str, *words: str) -> object:
    # A cluster client finds the keys only of commands that it knows.
    if isinstance(client, redis.RedisCluster) and "." in words[0]:
        return client.execute_command(*words, target_nodes=client.get_node_from_key(key))
    return client.execute_command(*words)


def connect_glide(mode, addresses):
    nodes = [glide_sync.NodeAddress(*address) for address in addresses]
    # Frameworks give the library a name of their own.
    options = {"lib_name": "framework", "request_timeout": 10_000}
    if mode == "cluster":
        advanced = glide_sync.AdvancedGlideClusterClientConfiguration(connection_timeout=10_000)
        cluster = glide_sync.GlideClusterClient.create(glide_sync.GlideClusterClientConfiguration(nodes, advanced_config=advanced, **options))
        return lambda key, *words: cluster.custom_command(list(words), glide_sync.SlotKeyRoute(glide_sync.SlotType.PRIMARY, key))
    advanced = glide_sync.AdvancedGlideClientConfiguration(connection_timeout=10_000)
    client = glide_sync.GlideClient.create(glide_sync.GlideClientConfiguration(nodes, advanced_config=advanced, **options))
    return lambda _, *words: client.custom_command(list(words))


def to_text(reply):
    if isinstance(reply, list):
        return " ".join(map(to_text, reply))
    if isinstance(reply, bytes):
        return reply.decode()
    return "null" if reply is None else "OK" if reply is True else str(reply)


def run(session, verb, *args):
    if verb == "connect":
        library, mode, master, *listed = args
        addresses = [(host, int(port)) for host, port in (address.split(":") for address in listed)]
        if library == "redis-py":
            client = connect_redis_py(mode, master, addresses)
            sessions[session] = partial(call_redis_py, client)
            programs[session] = Program(client)
        else:
            sessions[session] = connect_glide(mode, addresses)
        return "OK"
    if verb == "work":
        return str(programs[session].work(*args)).lower()
    key, value = args
    words = {
        "set": ("SET", key, value),
        "mget": ("MGET", key, value),
        "lock": ("SET", key, value, "NX", "PX", LEASE_MS),
        "unlock": ("EVAL", UNLOCK_SCRIPT, "1", key, value),
        "acquire": ("LOCK.ACQUIRE", key, value, "TTL", LEASE_MS),
        "release": ("LOCK.RELEASE", key, value),
    }[verb]
    reply = sessions[session](key, *words)
    return str(bool(reply)).lower() if verb in ("lock", "unlock") else to_text(reply)


def answer(session, *request):
    try:
        reply = run(session, *request)
    except Exception as error:  # noqa: BLE001 - the test judges any error of the client.
        reply = f"error {type(error).__name__}: {' '.join(str(error).split())}"
    with output:
        print(session, reply, file=replies, flush=True)


for line in sys.stdin:
    threading.Thread(target=answer, args=line.split(), daemon=True).start()
os._exit(0)

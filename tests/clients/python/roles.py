"""Does the job of a role of configs/users.acl with redis-py at its default settings. argv: the URL, the role."""

import sys

import redis


def use_locks(client: redis.Redis) -> None:
    with client.lock("locks:py", timeout=20, blocking_timeout=15) as lock:
        assert not client.lock("locks:py", timeout=20).acquire(blocking=False)
        assert lock.extend(20)
        assert lock.reacquire()
        assert lock.owned()
    assert not lock.locked()
    fence = client.execute_command("LOCK.ACQUIRE", "locks:native", "ann", "WAIT", 5000, "KEEPALIVE")
    assert client.execute_command("LOCK.GUARD", "locks:native", fence, "SET", "locks:state", "x")
    assert client.execute_command("LOCK.RELEASE", "locks:native", "ann") == 1


def use_data(client: redis.Redis) -> None:
    assert client.pipeline().set("app:a", 1).incr("app:a").execute() == [True, 2]
    client.rpush("tasks:py", "one")
    assert client.blpop(["tasks:py"], timeout=5)[1] == b"one"
    subscriber = client.pubsub()
    subscriber.subscribe("teams:news")
    assert subscriber.get_message(timeout=15)["type"] == "subscribe"
    client.publish("teams:news", "hello")
    assert subscriber.get_message(timeout=15)["data"] == b"hello"


def main(url: str, role: str) -> None:
    client = redis.Redis.from_url(url)
    assert client.ping()
    if role == "monitor":
        assert client.info()["connected_clients"] > 0
        return
    use_locks(client)
    if role == "app":
        use_data(client)


main(sys.argv[1], sys.argv[2])

"""A program on redis-py. tests/upstream/client_libraries/driver.rs describes a round."""

import redis

LEASE_S = 30
STORE_SCRIPT = "redis.call('SET', KEYS[1], ARGV[1]) return {redis.call('GET', KEYS[1])}"
# Only transactions call this one, so that no other call loads it for them.
MEASURE_SCRIPT = "return redis.call('STRLEN', KEYS[1])"


def expect_equal(actual: object, expected: object) -> None:
    if actual != expected:
        raise ValueError(f"wrong reply: {actual!r} instead of {expected!r}")


class Program:
    """Calls registered scripts, alone and in a transaction, under a `Lock`."""

    def __init__(self, client: redis.Redis | redis.RedisCluster) -> None:
        self.client = client
        self.store = client.register_script(STORE_SCRIPT)
        self.measure = client.register_script(MEASURE_SCRIPT)

    def work(self, prefix: str, number: str) -> bool:
        lock = self.client.lock(f"{prefix}:mutex:{{b}}:{number}", timeout=LEASE_S)
        if not lock.acquire(blocking=False):
            return False
        for tag in "abc":
            key = f"{prefix}:data:{{{tag}}}"
            expect_equal(self.store([key], [number]), [number.encode()])
            # The pipeline of a cluster client does not load scripts.
            if isinstance(self.client, redis.Redis):
                transaction = self.client.pipeline().set(key, number)
                self.measure([key], client=transaction)
                expect_equal(transaction.execute(), [True, len(number)])
        lock.extend(LEASE_S)
        lock.release()
        return True

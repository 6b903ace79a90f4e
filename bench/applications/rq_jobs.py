"""Producers that each wait for their job's result before they add the next one."""

import processes
import redis
import rq


def produce() -> None:
    queue = rq.Queue(connection=redis.Redis(port=processes.PORT))
    while True:
        if queue.enqueue(len, "ann").latest_result(timeout=10):
            processes.count_pass()


def work() -> None:
    # The default worker forks for each job, which would hide all else.
    rq.SimpleWorker(["default"], connection=redis.Redis(port=processes.PORT)).work(logging_level="ERROR")


processes.run([produce, work] * 4)

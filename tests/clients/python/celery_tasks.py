"""Celery runs tasks, retries and a chord with Redis as its broker and result store, and celery-singleton filters duplicates.

Prints the outcome as JSON. While a task runs and others are unacknowledged, it prints "pause" and waits for a line.
"""

import json
import logging
import os
import sys
import threading

from celery import Celery, chord
from celery.contrib.testing.worker import start_worker
from celery.signals import task_postrun
from celery_singleton import Singleton

URL = f"redis://127.0.0.1:{sys.argv[1]}/0"
app = Celery("tasks", broker=URL, backend=URL)
app.conf.update(task_acks_late=True, worker_redirect_stdouts=False, worker_hijack_root_logger=False)
reports = []
report_ended = threading.Event()


@app.task(bind=True, max_retries=1)
def square(task, number):
    if number % 4 == 0 and task.request.retries == 0:
        raise task.retry(countdown=0)
    return number * number


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def pause():
    print("pause", flush=True)
    sys.stdin.readline()


@app.task(base=Singleton, lock_expiry=600)
def report(day):
    reports.append(day)


@task_postrun.connect
def after_task(task, args, **_):
    # The singleton's lock is released after the result is stored, and before this signal.
    if task.name == report.name and list(args) == ["monday"]:
        report_ended.set()


def main():
    logging.disable(logging.WARNING)
    duplicates = [report.delay(day) for day in ["monday", "monday", "tuesday", "monday", "tuesday"]]
    pause.delay()
    squares = chord(square.s(number) for number in range(12))(total.s())
    with start_worker(app, pool="solo", perform_ping_check=False):
        report_ended.wait()
        again = report.delay("monday")
        for result in [*duplicates, again, squares]:
            result.get()
        ids = [result.id for result in [*duplicates, again]]
        print(json.dumps({"total": squares.result, "reports": sorted(reports), "same task as": [ids.index(one) for one in ids]}), flush=True)
        # An orderly shutdown would only wait for the worker's BRPOP to time out.
        os._exit(0)


main()

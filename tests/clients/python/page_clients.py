"""Unmodified redis-py locks for the dashboard's tests: page_clients.py PORT. Prints "ready" once all are held, and ends with its input."""

import sys
import threading

import redis


def connect(name: str) -> redis.Redis:
    return redis.Redis(port=int(sys.argv[1]), client_name=name)


def wait(name: str) -> None:
    connect(name).lock("Payroll:run", timeout=600).acquire()


def main() -> None:
    payroll = connect("Payroll-Worker-7")
    for key in ("Payroll:run", "Payroll:done"):
        with payroll.lock(key, timeout=600):
            pass
    payroll.lock("Payroll:run", timeout=600).acquire()
    connect("importer").lock("stuck-import").acquire()
    for name in ("mailer-1", "mailer-2"):
        threading.Thread(target=wait, args=(name,), daemon=True).start()
    print("ready", flush=True)
    sys.stdin.read()


main()

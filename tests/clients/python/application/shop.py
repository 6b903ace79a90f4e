"""A Django site whose cache, sessions and locks are in Redis, with django-redis at its default settings.

usage: shop.py PORT REDIS_URL FOLDER. The processes of one site share FOLDER, and must start one after another.
"""

import sys
import threading
from pathlib import Path

import redis
from django.conf import settings
from django.contrib import auth
from django.core.cache import cache
from django.core.management import call_command
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

PORT = int(sys.argv[1])
FOLDER = Path(sys.argv[3])
# Nothing expires during a test, however slow the machine is.
TIMEOUT_S = 3600

settings.configure(
    SECRET_KEY="only for tests",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware", "django.contrib.auth.middleware.AuthenticationMiddleware"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": FOLDER / "users.sqlite3"}},
    CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": sys.argv[2]}},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    # The default hasher is slow on purpose.
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"stderr": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["stderr"]},
    },
)

kept_locks = {}
has_paused = threading.Event()
may_resume = threading.Event()


def sign_up(_request, name, password):
    auth.get_user_model().objects.create_user(name, password=password)


def log_in(request, name, password, address):
    auth.login(request, auth.authenticate(request, username=name, password=password))
    request.session["address"] = address


def log_out(request):
    auth.logout(request)


def account(request):
    return [request.user.get_username(), request.session.get("address")]


def store(_request, key, value):
    cache.set(key, value, TIMEOUT_S)


def add(_request, key, value):
    return cache.add(key, int(value) if value.isdigit() else value, TIMEOUT_S)


def change(_request, key, by):
    return cache.incr(key, int(by))


def read(_request, key):
    return cache.get(key)


def count_visit(_request, pause=""):
    """Returns the new count, or None if Redis failed before the lock was taken."""
    lock = cache.lock("visits-guard", timeout=TIMEOUT_S)
    try:
        lock.acquire()
    except redis.RedisError:
        return None
    try:
        # A witness that does not depend on Redis: this fails for a second holder.
        (FOLDER / "holder").mkdir()
        count = cache.get("visits", 0) + 1
        if pause:
            has_paused.set()
            may_resume.wait()
        cache.set("visits", count, TIMEOUT_S)
        (FOLDER / "holder").rmdir()
    finally:
        lock.release()
    return count


def is_paused(_request):
    return has_paused.is_set()


def resume(_request):
    may_resume.set()


def try_lock(_request, key):
    """Keeps the lock until `unlock`. Returns None if Redis failed."""
    lock = cache.lock(key, timeout=TIMEOUT_S, thread_local=False)
    try:
        if not lock.acquire(blocking=False):
            return "refused"
    except redis.RedisError:
        return None
    kept_locks[key] = lock
    return "granted"


def unlock(_request, key):
    kept_locks.pop(key).release()


def ship_orders(_request, first, end):
    for number in range(int(first), int(end)):
        with cache.lock(f"order:{number}", timeout=TIMEOUT_S):
            cache.set(f"shipped:{number}", number, TIMEOUT_S)


def route(view):
    return path(view.__name__, lambda request: JsonResponse(view(request, **request.POST.dict()), safe=False))


VIEWS = [sign_up, log_in, log_out, account, store, add, change, read, count_visit, is_paused, resume, try_lock, unlock, ship_orders]
urlpatterns = [route(view) for view in VIEWS]

application = get_wsgi_application()
call_command("migrate", verbosity=0)
run("127.0.0.1", PORT, application, threading=True, on_bind=lambda _: print("listening", flush=True))

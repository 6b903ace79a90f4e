"""How each application locks. A function gets a client and a name, tries once, and returns the release, or None if it was refused."""

import hashlib
import os
import uuid
from collections.abc import Callable
from typing import NamedTuple

import celery_once.backends.redis
import celery_singleton.backends
import django.conf
import django_redis.cache
import dogpile.cache.backends.redis
import dramatiq.rate_limits.backends
import huey
import kombu.transport.redis
import pottery
import redis_lock
import redlock
import rq.scheduler
import rq_scheduler
import sherlock
import walrus

LEASE_S = 600
COMPARE_AND_DELETE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0"

django.conf.settings.configure()


class Application(NamedTuple):
    title: str
    take: Callable
    has_one_lock: bool


APPLICATIONS = []


def application(title, *, has_one_lock=False):
    return lambda take: APPLICATIONS.append(Application(title, take, has_one_lock))


def address(client):
    return {name: client.connection_pool.connection_kwargs[name] for name in ("host", "port")}


def url(client):
    return "redis://{host}:{port}/0".format(**address(client))


def digest(name):
    return hashlib.sha256(name.encode()).hexdigest()[:32]


def try_lock(lock, **options):
    return lock.release if lock.acquire(**options) else None


def try_context(context, refusal):
    try:
        context.__enter__()
    except refusal:
        return None
    return lambda: context.__exit__(None, None, None)


@application("redis-py `Lock` with a `timeout`")
def _(client, name):
    return try_lock(client.lock(f"sync:{name}", timeout=LEASE_S), blocking=False)


@application("redis-py `Lock` without one, its default")
def _(client, name):
    return try_lock(client.lock(f"export:{name}"), blocking=False)


@application("django-redis `cache.lock`")
def _(client, name):
    return try_lock(django_redis.cache.RedisCache(url(client), {}).lock(f"import:{name}", timeout=LEASE_S), blocking=False)


@application("Django `cache.add`")
def _(client, name):
    cache = django_redis.cache.RedisCache(url(client), {})
    return (lambda: cache.delete(f"feed-lock-{name}")) if cache.add(f"feed-lock-{name}", "true", LEASE_S) else None


@application("python-redis-lock")
def _(client, name):
    return try_lock(redis_lock.Lock(client, name, expire=LEASE_S), blocking=False)


@application("pottery `Redlock`")
def _(client, name):
    return try_lock(pottery.Redlock(key=name, masters={client}, auto_release_time=LEASE_S), blocking=False)


@application("redlock-py")
def _(client, name):
    manager = redlock.Redlock([client], retry_count=1, retry_delay=0.001)
    lock = manager.lock(f"upload/{name}/report.pdf", LEASE_S * 1000)
    return (lambda: manager.unlock(lock)) if lock else None


@application("sherlock")
def _(client, name):
    return try_lock(sherlock.RedisLock(name, client=client, namespace="billing", expire=LEASE_S), blocking=False)


@application("walrus `Lock`")
def _(client, name):
    return try_lock(walrus.Database(**address(client)).lock(f"mail-{name}", ttl=LEASE_S * 1000), block=False)


@application("kombu `Mutex`", has_one_lock=True)
def _(client, _name):
    return try_context(kombu.transport.redis.Mutex(client, "unacked_mutex", LEASE_S), kombu.transport.redis.MutexHeld)


@application("celery-singleton")
def _(client, name):
    backend, key = celery_singleton.backends.RedisBackend(url(client)), f"SINGLETONLOCK_{digest(name)}"
    return (lambda: backend.unlock(key)) if backend.lock(key, str(uuid.uuid4())) else None


@application("celery_once")
def _(client, name):
    celery_once.backends.redis.redis = client
    backend, key = celery_once.backends.redis.Redis({}), f"qo_tasks.send_user-{name}"
    try:
        backend.raise_or_lock(key, LEASE_S)
    except celery_once.AlreadyQueued:
        return None
    return lambda: backend.clear_lock(key)


@application("RQ's scheduler")
def _(client, name):
    scheduler = rq.scheduler.RQScheduler([name], client, interval=LEASE_S, logging_level="ERROR")
    return scheduler.release_locks if scheduler.acquire_locks() and scheduler.acquire_locks() else None


@application("rq-scheduler", has_one_lock=True)
def _(client, _name):
    scheduler = rq_scheduler.Scheduler(connection=client, interval=LEASE_S)
    return scheduler.remove_lock if scheduler.acquire_lock() else None


@application("dogpile.cache")
def _(client, name):
    options = {"url": url(client), "distributed_lock": True, "thread_local_lock": False}
    return try_lock(dogpile.cache.backends.redis.RedisBackend(options).get_mutex(f"app.users:profile|{name}"), wait=False)


@application("Dramatiq's mutex")
def _(client, name):
    limiter = dramatiq.rate_limits.ConcurrentRateLimiter(dramatiq.rate_limits.backends.RedisBackend(client=client), f"mutex-{name}")
    return try_context(limiter.acquire(), dramatiq.RateLimitExceeded)


@application("Huey's `lock_task`")
def _(client, name):
    return try_context(huey.RedisHuey("app", url=url(client)).lock_task(name), huey.exceptions.TaskLockedException)


@application("phpredis sessions, imitated")
def _(client, name):
    key, owner = f"PHPREDIS_SESSION:{digest(name)}_LOCK", f"web-1|{os.getpid()}"
    return (lambda: client.eval(COMPARE_AND_DELETE, 1, key, owner)) if client.set(key, owner, nx=True, ex=LEASE_S) else None


@application("n8n's leader, imitated", has_one_lock=True)
def _(client, _name):
    key = "n8n:main_instance_leader"
    if not client.set(key, f"main-{uuid.uuid4().hex[:16]}", nx=True, ex=LEASE_S):
        return None
    client.get(key)
    client.expire(key, LEASE_S)
    return lambda: (client.get(key), client.delete(key))


@application("Medusa, imitated")
def _(client, name):
    key = f"medusa_lock:cart_01J{digest(name).upper()[:23]}"
    is_taken = client.eval("return redis.call('set', KEYS[1], ARGV[1], 'nx')", 1, key, "*")
    return (lambda: client.eval(COMPARE_AND_DELETE, 1, key, "*")) if is_taken else None


@application("Nextcloud, imitated")
def _(client, name):
    swap = "if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('set', KEYS[1], ARGV[2]) return 1 end return 0"
    key = f"{digest('instance')}/lockfiles/{digest(name)}"
    client.set(key, 0, nx=True, ex=LEASE_S)
    if not client.eval(swap, 1, key, 0, '"exclusive"'):
        return None
    client.expire(key, LEASE_S)
    return lambda: client.eval(COMPARE_AND_DELETE, 1, key, '"exclusive"')


def change_under_watch(client, key, owner, change):
    with client.pipeline() as transaction:
        transaction.watch(key)
        if transaction.get(key) == owner.encode():
            transaction.multi()
            change(transaction)
            transaction.execute()


@application("StackExchange.Redis `LockTake`, imitated")
def _(client, name):
    key, owner = f"invoice:{name}", str(uuid.uuid4())
    is_taken = client.set(key, owner, nx=True, ex=LEASE_S)
    return (lambda: change_under_watch(client, key, owner, lambda transaction: transaction.delete(key))) if is_taken else None


@application("Drupal, imitated")
def _(client, name):
    key, owner = f"drupal.redis.11:lock:{name}", f"{uuid.uuid4().int % 10**10}{uuid.uuid4().hex[:14]}.12345678"
    if not client.set(key, owner, nx=True, px=LEASE_S * 500):
        return None
    change_under_watch(client, key, owner, lambda transaction: transaction.psetex(key, LEASE_S * 1000, owner))
    return lambda: change_under_watch(client, key, owner, lambda transaction: transaction.delete(key))


@application("Discourse, imitated")
def _(client, name):
    take = """
        local deadline = redis.call('time')[1] + ARGV[1]
        if redis.call('get', KEYS[1]) then return nil end
        redis.call('setex', KEYS[1], ARGV[1] + 1, tostring(deadline))
        return deadline"""
    key = f"default:post_process_{int(digest(name)[:8], 16)}"
    deadline = client.eval(take, 1, key, LEASE_S)
    return (lambda: client.eval(COMPARE_AND_DELETE, 1, key, deadline)) if deadline else None


@application("Moodle's sessions, imitated")
def _(client, name):
    key, url_length = f"mdl_sess_{digest(name)}.lock", 300 if digest(name) < "4" else 20
    if not client.setnx(key, f"[pid {os.getpid()}] web-1:/course/view.php?{'x' * url_length}"):
        return None
    client.expire(key, LEASE_S)
    return lambda: client.delete(key)


@application("Chatwoot, imitated")
def _(client, name):
    kinds = ["FB_MESSAGE", "IG_MESSAGE", "SLACK", "EMAIL", "CRM", "TIKTOK", "WHATSAPP", "CSAT", "ASSIGN"]
    keys = [f"alfred:{kind}_LOCK::{digest(name)}" for kind in kinds]
    client.setex(f"alfred:MESSAGE_SOURCE_KEY::{digest(name)}", LEASE_S, "true")
    taken = [key for key in keys if client.set(key, "1797950371.5", nx=True, ex=LEASE_S)]
    return (lambda: client.delete(*taken)) if taken else None


@application("Spring's `setIfAbsent` with Java's serialization, imitated")
def _(client, name):
    def serialize(text):
        return b"\xac\xed\x00\x05t" + len(text).to_bytes(2, "big") + text.encode()

    key = serialize(f"order$$${{HOME}}:{int(digest(name)[:6], 16)}")
    return (lambda: client.delete(key)) if client.set(key, serialize(str(uuid.uuid4())), nx=True, ex=LEASE_S) else None

"""A Django site whose view takes a lock and then uses the database. The node's port is in NODE_PORT."""

import os
import sys
import time

import gevent
import redis
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path
from lockgate import Locks

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
client = redis.Redis(port=int(os.environ["NODE_PORT"]))


def count(_request):
    with Locks(client).hold("site:lock") as lock, connection.cursor() as cursor:
        cursor.execute("SELECT %s + 1", [int(client.get("site:count") or 0)])
        [number] = cursor.fetchone()
        time.sleep(0.002)
        lock.guard("SET", "site:count", number)
    return HttpResponse(number)


# The first lock is taken on a native thread. gevent cannot fork after such a thread has connected anywhere.
if "--preload" not in sys.argv:
    gevent.get_hub().threadpool.apply(lambda: Locks(client).acquire("site:native thread").release())
# With --preload, the master has used the package before its workers fork.
with Locks(client).hold("site:start"):
    urlpatterns = [path("", count)]
    application = get_wsgi_application()

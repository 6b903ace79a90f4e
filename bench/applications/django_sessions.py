"""Visitors who log in, see three pages and log out, with their sessions in Django's Redis cache."""

import processes
from django.conf import settings  # type: ignore[import-untyped, unused-ignore]
from django.contrib.sessions.backends.cache import SessionStore  # type: ignore[import-untyped, unused-ignore]

CACHE = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{processes.PORT}"}
settings.configure(CACHES={"default": CACHE})


def visit() -> None:
    while True:
        session = SessionStore()
        session.create()
        for page in range(3):
            session = SessionStore(session.session_key)
            session["page"] = page
            session.save()
        session.flush()
        processes.count_pass()


processes.run([visit] * 8)

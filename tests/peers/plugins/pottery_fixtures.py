"""The fixtures that pottery's tests ask for, which its source distribution leaves out."""

# pytest is installed only in the projects' environments.
# mypy: disable-error-code="import-not-found, untyped-decorator"

from collections.abc import AsyncIterator, Iterator

import pytest
from redis import Redis
from redis.asyncio import Redis as AsyncRedis


@pytest.fixture
def redis_url() -> str:
    return "redis://localhost:6379/1"


@pytest.fixture(autouse=True)
def redis(redis_url: str) -> Iterator[Redis]:
    with Redis.from_url(redis_url, socket_timeout=1) as client:
        client.flushdb()
        yield client


@pytest.fixture
async def aioredis(redis_url: str) -> AsyncIterator[AsyncRedis]:
    async with AsyncRedis.from_url(redis_url, socket_timeout=1) as client:
        yield client

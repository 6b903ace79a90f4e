"""The package's errors, and how those of the server and of redis-py become them."""

import redis

_TRANSIENT = {"UNAVAILABLE", "NOREPLICAS", "LOADING", "BUSY", "READONLY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"}
# redis-py removes the code from the errors for which it has a class.
_REMOVED_CODES = {
    redis.exceptions.ReadOnlyError: "READONLY",
    redis.exceptions.MasterDownError: "MASTERDOWN",
    redis.exceptions.ClusterDownError: "CLUSTERDOWN",
    redis.exceptions.TryAgainError: "TRYAGAIN",
    redis.exceptions.NoPermissionError: "NOPERM",
    redis.exceptions.OutOfMemoryError: "OOM",
    redis.exceptions.AuthenticationError: "NOAUTH",
}


class LockError(Exception):
    """The base of all errors of this package. It is raised itself if the server refuses a call, for example with `QUEUEFULL` or `NOPERM`."""

    code: str | None = None
    """The first word of the server's error, if there was one."""
    key: str | bytes | None = None
    """The key of the lock, as the call has named it."""


class LockTimeoutError(LockError):
    """The lock was not granted within `wait`."""


class DeadlockError(LockError):
    """The wait could never end, because it is part of a cycle. Leave the enclosing locks and start over."""


class LockCancelledError(LockError):
    """The wait was ended by `LOCK.CANCEL` or `close()`."""


class LockSupersededError(LockError):
    """A call with a higher `supersede` has asked for the lock, so this one's work is out of date."""


class LockLostError(LockError):
    """The lock was lost before its block ended, so somebody else may have worked at the same time."""


class UnavailableError(LockError):
    """Lockgate or its upstream did not serve the call before the wait ended."""


class UnsupportedServerError(LockError):
    """The server is plain Redis."""


_CLASSES: dict[str, type[LockError]] = {"DEADLOCK": DeadlockError, "SUPERSEDED": LockSupersededError}


def shows_data(error: BaseException) -> bool:
    """Whether the key holds something that is no lock, so that nobody holds it."""
    return str(error).startswith("WRONGTYPE ") or str(error).endswith(" is not a lock")


def refuse_server() -> UnsupportedServerError:
    return UnsupportedServerError("the server is not Lockgate: connect the client to a Lockgate node (port 7379 by default) in front of Redis")


def from_reply(text: str) -> LockError:
    code = text.partition(" ")[0]
    error = UnavailableError(text) if code in _TRANSIENT else _CLASSES.get(code, LockError)(text)
    error.code = code
    return error


def from_client(error: BaseException) -> LockError:
    """Returns a new error each time, because raising one in many tasks would join their tracebacks."""
    if isinstance(error, LockError):
        copy = type(error)(*error.args)
        copy.code = error.code
        return copy
    if not isinstance(error, (redis.RedisError, redis.exceptions.RedisClusterException, OSError)):
        return LockError(f"the client's settings do not work for the package's connection: {error!r}")
    if not isinstance(error, (redis.ResponseError, redis.AuthenticationError)):
        return UnavailableError(f"the connection to Lockgate failed: {str(error) or type(error).__name__}")
    text = str(error)
    code = getattr(error, "status_code", None) or _REMOVED_CODES.get(type(error))
    if code is None and not text.partition(" ")[0].isupper():
        code = "ERR"
    return from_reply(f"{code} {text}" if code else text)

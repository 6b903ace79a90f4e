"""The spans of a call, if the program has set up OpenTelemetry. The package never imports that itself."""

import functools
import sys
from typing import Any

from ._errors import LockTimeoutError
from ._request import Request


def _find_tracer() -> Any:
    api = sys.modules.get("opentelemetry.trace")
    # Another thread can be in the middle of that import.
    get_provider = getattr(api, "get_tracer_provider", None)
    return get_provider and _create_tracer(api, get_provider())


@functools.lru_cache(maxsize=1)
def _create_tracer(api: Any, provider: Any) -> Any:
    """A library may have imported the API although the program has no provider."""
    return None if isinstance(provider, (api.ProxyTracerProvider, api.NoOpTracerProvider)) else provider.get_tracer("lockgate")


def _to_text(key: bytes) -> str:
    return key.decode(errors="backslashreplace")


class Trace:
    """`lock.wait` and then `lock.hold`, below the caller's span. An exporter can block, so the driver must not call these methods."""

    def __init__(self, tracer: Any, request: Request) -> None:
        self.is_holding = False
        self._tracer = tracer
        self._is_single_try = request.wait_s == 0
        self._span = tracer.start_span("lock.wait", attributes={"lock.key": _to_text(request.keys[0].stored)})

    @classmethod
    def start(cls, request: Request) -> Trace | None:
        tracer = _find_tracer()
        return cls(tracer, request) if tracer else None

    def start_hold(self, key: bytes, fence: int) -> None:
        self.is_holding = True
        self._span.set_attribute("lock.fence", fence)
        self._span.end()
        self._span = self._tracer.start_span("lock.hold", attributes={"lock.key": _to_text(key), "lock.fence": fence})

    def end(self, error: BaseException | None) -> None:
        """`error` is why the wait has failed, or the loss."""
        if error and not (self._is_single_try and isinstance(error, LockTimeoutError)):
            self._span.set_attribute("error.type", type(error).__name__)
            self._span.set_status(sys.modules["opentelemetry.trace"].StatusCode.ERROR, str(error))
        self._span.end()

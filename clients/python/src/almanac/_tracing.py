"""Propagates the W3C trace context, if OpenTelemetry is installed."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

try:
    from opentelemetry import context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _propagator = None
else:
    _propagator = TraceContextTextMapPropagator()


def traceparent() -> str:
    """Return the context of the current span, or an empty string."""
    carrier: dict[str, str] = {}
    if _propagator:
        _propagator.inject(carrier)
    return carrier.get("traceparent", "")


@contextmanager
def continue_trace(headers: Mapping[str, bytes]) -> Iterator[None]:
    """Make the span that published an event the parent of new spans."""
    if not _propagator or "traceparent" not in headers:
        yield
        return
    token = context.attach(_propagator.extract({"traceparent": headers["traceparent"].decode("latin-1")}))
    try:
        yield
    finally:
        context.detach(token)

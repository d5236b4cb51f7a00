"""Propagates the W3C trace context, if OpenTelemetry is installed."""

from typing import Any

try:
    from opentelemetry import context, trace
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


def leave_span() -> None:
    """Run the rest of the current task outside any span."""
    if _propagator:
        context.attach(trace.set_span_in_context(trace.INVALID_SPAN))


def links(traceparent: str) -> list[Any]:
    """Return a link to the span in a list, which is empty if the text names no span."""
    if not _propagator:
        return []
    span = trace.get_current_span(_propagator.extract({"traceparent": traceparent})).get_span_context()
    return [trace.Link(span)] if span.is_valid else []

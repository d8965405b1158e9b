"""An OpenTelemetry span for each call: ``KVClient.from_env(on_call=span_hook(trace.get_tracer("shop")))``."""

import time

from opentelemetry import trace

from raftkv.client import CallReport


def span_hook(tracer: trace.Tracer):
    """Return a hook that records each call below the span of its caller."""

    def record(call: CallReport):
        end = time.time_ns()
        span = tracer.start_span(
            f"raftkv {call.operation}",
            kind=trace.SpanKind.CLIENT,
            start_time=end - int(call.duration * 1e9),
            attributes={"raftkv.node": call.node or "", "raftkv.attempts": call.attempts},
        )
        if call.error is not None:
            span.set_status(trace.StatusCode.ERROR, type(call.error).__name__)  # its message may contain a key
        span.end(end)

    return record

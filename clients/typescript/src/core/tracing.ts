import type * as OpenTelemetry from "@opentelemetry/api";

const api = ((): typeof OpenTelemetry | undefined => {
  try {
    return require("@opentelemetry/api");
  } catch {
    return undefined; // the dependency is optional
  }
})();

/** Returns the W3C trace context of the active span, or "" if there is none. */
export function activeTraceparent(): string {
  const span = api?.trace.getSpanContext(api.context.active());
  if (!span || !api?.trace.isSpanContextValid(span)) return "";
  return `00-${span.traceId}-${span.spanId}-0${span.traceFlags & 1}`;
}

/** The fields of OpenTelemetry's SpanContext, so that users need not install its types. */
export interface SpanContext {
  readonly traceId: string;
  readonly spanId: string;
  readonly traceFlags: number;
  readonly isRemote: true;
}

export function parseTraceparent(text = ""): SpanContext | undefined {
  const [, traceId, spanId, flags] = /^00-([\da-f]{32})-([\da-f]{16})-([\da-f]{2})$/.exec(text) ?? [];
  return traceId && spanId ? { traceId, spanId, traceFlags: Number(`0x${flags}`), isRemote: true } : undefined;
}

/** Runs a function in the given trace context, or outside any trace if there is none. */
export function withTraceparent<T>(traceparent: string | undefined, run: () => T): T {
  if (!api) return run();
  const parent = parseTraceparent(traceparent);
  return api.context.with(parent ? api.trace.setSpanContext(api.ROOT_CONTEXT, parent) : api.ROOT_CONTEXT, run);
}

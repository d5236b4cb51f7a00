"""The errors that calls raise."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from almanac import api
from almanac._core.changed import JobsChanged
from almanac._core.published import Published


@dataclass(frozen=True)
class Refusal:
    """The event operation that made a transaction fail with the reason `item_refused`."""

    index: int
    """Its position among the transaction's event operations, from 0."""
    outcome: str
    """The result that it would have had outside a transaction, such as `already_due`."""
    reason: str
    """Why the topic rejected the event, such as `quota_exceeded`; otherwise empty."""


class AlmanacError(Exception):
    """A call failed. Branch on `reason`, never on the message."""

    retry_after: timedelta | None = None
    """How long to wait, if the reason is `rate_limited`."""
    refused: Refusal | None = None
    """The rejected operation, if the reason is `item_refused`."""
    results: Sequence["Published | AlmanacError"] = ()
    """The result of each event, if the events of a `publish_many` had results of their own."""
    changed: JobsChanged | None = None
    """What a failed `retry`, `cancel` or `delete` of a queue's jobs is known to have done."""

    def __init__(self, reason: str, message: str, remedy: str = "") -> None:
        super().__init__(reason, message, remedy)
        self.reason = reason
        self.message = message
        self.remedy = remedy

    def __str__(self) -> str:
        return f"{self.reason}: {self.message}" + (f" ({self.remedy})" if self.remedy else "")


class UnknownOutcomeError(AlmanacError):
    """A write may have taken effect, or may take effect later."""


class NotSentError(AlmanacError):
    """The request did not reach a node."""


class ProxyError(AlmanacError):
    """A proxy has rejected the request. Whatever its reason, this is not the cluster's answer."""


class EndpointError(NotSentError, ProxyError):
    """The endpoint does not speak the client's protocol, or its certificate is not trusted."""


def unknown_outcome(message: str) -> UnknownOutcomeError:
    remedy = "the write may or may not have taken effect: read the data before you retry"
    return UnknownOutcomeError("unknown_outcome", message, remedy)


def causes_of(error: BaseException | None) -> list[BaseException]:
    """Return an error and those that have led to it, the earliest last."""
    chain: dict[int, BaseException] = {}
    while error is not None and id(error) not in chain:
        chain[id(error)] = error
        error = error.__cause__ or error.__context__
    return list(chain.values())


def from_json(body: Mapping[str, Any]) -> AlmanacError:
    """Convert the body of a failed response, or the last line of a failed stream."""
    error = _new(body["reason"], body.get("error", ""), body.get("remedy", ""), body.get("retry_after_ms", 0))
    if refused := body.get("refused"):
        error.refused = _refusal(refused.get("item", 0), refused.get("answer", ""), refused.get("reason", ""))
    return error


def from_item(error: api.Error) -> AlmanacError:
    """Convert the error of one item in a batch."""
    detail = error.detail
    converted = _new(detail.reason, error.message, detail.remedy, detail.retry_after_ms)
    if detail.HasField("refused"):
        converted.refused = _refusal(detail.refused.item, detail.refused.answer, detail.refused.reason)
    return converted


def _refusal(item: int, answer: str, reason: str) -> Refusal:
    return Refusal(item, answer.split("_", 2)[-1].lower(), reason)  # from EVENT_ANSWER_ALREADY_DUE


def _new(reason: str, message: str, remedy: str, retry_after_ms: int) -> AlmanacError:
    error = (UnknownOutcomeError if reason == "unknown_outcome" else AlmanacError)(reason, message, remedy)
    if retry_after_ms:
        error.retry_after = timedelta(milliseconds=retry_after_ms)
    return error

"""Publishes a batch of events, each of which has its own outcome."""

from collections.abc import Sequence

from almanac import api
from almanac._core import errors
from almanac._core.errors import AlmanacError, UnknownOutcomeError
from almanac._core.published import Published
from almanac._events.events import decode_published
from almanac._transport.retry import TRANSIENT, Effect, final_error
from almanac._transport.session import Session


class _Outcomes:
    """What is known about each event. Every attempt sends all events again."""

    def __init__(self, count: int) -> None:
        self.answered = False
        self.latest: dict[int, Published | AlmanacError] = {}
        self._undecided = set(range(count))
        self._ambiguous: dict[int, AlmanacError] = {}

    def on_failure(self, error: AlmanacError) -> None:
        for index in self._undecided:
            self._fail(index, error)

    def on_response(self, response: api.PublishResponse) -> AlmanacError | None:
        """Record the results, and return the error that calls for another attempt, if any."""
        self.answered, retry = True, None
        for index in sorted(self._undecided):
            result = response.results[index]
            error = errors.from_item(result.error) if result.HasField("error") else None
            if error is None or (result.outcome and error.reason not in TRANSIENT):
                self.latest[index] = error or decode_published(result)
                self._undecided.remove(index)
                continue
            self._fail(index, error)
            if error.reason in TRANSIENT and not isinstance(retry, UnknownOutcomeError):
                retry = error
        return retry

    def _fail(self, index: int, error: AlmanacError) -> None:
        self.latest[index] = final_error(error, self._ambiguous.get(index))
        if isinstance(error, UnknownOutcomeError):
            self._ambiguous[index] = error


async def publish(
    session: Session, topic: str, events: Sequence[api.NewEvent], time_left: float | None = None
) -> list[Published | AlmanacError]:
    """Return a result for each event, or raise if the request failed as a whole.

    `time_left` is set for a batch of single publishes, which have their places in the window.
    """
    request, outcomes = api.PublishRequest(topic=topic, events=events), _Outcomes(len(events))
    try:
        await session.call(
            api.Events.Publish,
            request,
            Effect.IDEMPOTENT_WRITE,
            waited=None if time_left is None else session.timeout - time_left,
            on_response=outcomes.on_response,
            on_failure=outcomes.on_failure,
        )
    except AlmanacError:
        if not outcomes.answered:
            raise
    return [outcomes.latest[index] for index in range(len(events))]


async def check_size(session: Session, topic: str, payload: bytes) -> None:
    """Raise the error of a node that would refuse a payload's size, without publishing it.

    Only the node knows its limit. It checks that first, and then refuses an event with two times.
    """
    try:
        [outcome] = await publish(session, topic, [api.NewEvent(payload=payload, due_ms=1, delay_ms=1)])
    except AlmanacError as error:
        outcome = error
    if isinstance(outcome, AlmanacError) and outcome.reason == "too_large":
        raise outcome

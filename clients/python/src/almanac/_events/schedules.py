"""The calls on schedules that clients and queues share."""

from almanac import api
from almanac._transport.retry import Effect
from almanac._transport.session import Session


async def put(session: Session, topic: str, name: str, definition: api.ScheduleDefinition) -> None:
    request = api.SchedulesPutRequest(topic=topic, name=name, definition=definition)
    await session.call(api.Schedules.Put, request, Effect.IDEMPOTENT_WRITE)

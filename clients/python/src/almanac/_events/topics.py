"""Creates topics and groups, and applies the stated settings to those that exist."""

from collections.abc import Mapping
from typing import Any

from google.protobuf.message import Message

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._events.limits import MAX_DELAY_MS
from almanac._transport.retry import Effect
from almanac._transport.session import Session


async def create_topic(session: Session, name: str, partitions: int | None, settings: Mapping[str, Any]) -> None:
    request = api.CreateTopicRequest(name=name, partitions=partitions, if_not_exists=True, **settings)
    response = await session.call(api.Events.CreateTopic, request, Effect.IDEMPOTENT_WRITE)
    if response.created:
        return
    if partitions and partitions != response.topic.partitions:
        raise AlmanacError(
            "invalid_argument",
            f"the topic {name!r} has {response.topic.partitions} partitions, which cannot change to {partitions}",
            "state the existing number, omit `partitions`, or use another name",
        )
    if _differs(response.topic, settings):
        await session.call(api.Events.AlterTopic, api.AlterTopicRequest(name=name, **settings), Effect.IDEMPOTENT_WRITE)


async def create_group(session: Session, request: api.GroupsCreateRequest) -> None:
    response = await session.call(api.Groups.Create, request, Effect.IDEMPOTENT_WRITE)
    if response.created:
        return
    stated = {field.name: value for field, value in request.policy.ListFields()}
    settings = override_existing(response.group.policy, stated)
    if request.policy.mode == api.GROUP_MODE_ORDERED != response.group.policy.mode:
        settings.setdefault("key_in_flight", 0)  # An earlier limit could contradict the order.
    if _differs(response.group.policy, settings):
        alter = api.GroupsAlterRequest(topic=request.topic, group=request.group, policy=api.GroupPolicy(**settings))
        await session.call(api.Groups.Alter, alter, Effect.IDEMPOTENT_WRITE)


def override_policy(policy: dict[str, Any], stated: dict[str, Any]) -> dict[str, Any]:
    """Apply stated settings. An unstated backoff or maximum yields to the stated one."""
    backoff = min(policy["backoff_ms"], stated.get("backoff_max_ms", MAX_DELAY_MS))
    maximum = max(policy["backoff_max_ms"], stated.get("backoff_ms", 0))
    return policy | {"backoff_ms": backoff, "backoff_max_ms": maximum} | stated


def override_existing(existing: api.GroupPolicy, stated: dict[str, Any]) -> dict[str, Any]:
    return override_policy({"backoff_ms": existing.backoff_ms, "backoff_max_ms": existing.backoff_max_ms}, stated)


def _differs(existing: Message, stated: Mapping[str, Any]) -> bool:
    return any(value is not None and value != getattr(existing, field) for field, value in stated.items())

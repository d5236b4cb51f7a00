"""Creates topics and groups, and compares the settings of those that exist."""

from collections.abc import Mapping
from typing import Any

from google.protobuf.message import Message

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.warnings import warn_once
from almanac._transport.retry import Effect
from almanac._transport.session import Session


async def create_topic(
    session: Session, name: str, partitions: int | None, settings: Mapping[str, Any], *, update: bool
) -> None:
    request = api.CreateTopicRequest(name=name, partitions=partitions, if_not_exists=True, **settings)
    response = await session.call(api.Events.CreateTopic, request, Effect.IDEMPOTENT_WRITE)
    if response.created:
        return
    fixed = _differences({"partitions": partitions or None}, response.topic)
    if _needs_update(f"topic {name!r}", fixed, _differences(settings, response.topic), update=update):
        await session.call(api.Events.AlterTopic, api.AlterTopicRequest(name=name, **settings), Effect.IDEMPOTENT_WRITE)


async def create_group(session: Session, request: api.GroupsCreateRequest, *, update: bool) -> None:
    response = await session.call(api.Groups.Create, request, Effect.IDEMPOTENT_WRITE)
    if response.created:
        return
    existing = response.group.policy
    settings = {field.name: value for field, value in request.policy.ListFields() if field.name != "mode"}
    lacks_order = request.policy.mode == api.GROUP_MODE_ORDERED != existing.mode
    fixed = ["ordered False instead of True"] if lacks_order else []
    name = f"group {request.group!r} of topic {request.topic!r}"
    if response.other_start and request.start.rule != api.START_RULE_EARLIEST:  # That is the default.
        warn_once(f"The {name} exists with another start, and continues from its position")
    if _needs_update(name, fixed, _differences(settings, existing), update=update):
        alter = api.GroupsAlterRequest(topic=request.topic, group=request.group, policy=api.GroupPolicy(**settings))
        await session.call(api.Groups.Alter, alter, Effect.IDEMPOTENT_WRITE)


def _differences(stated: Mapping[str, Any], existing: Message) -> list[str]:
    found = []
    for field, wanted in stated.items():
        if wanted is not None and wanted != (actual := getattr(existing, field)):
            option = field.removesuffix("_ms").replace("backoff_max", "max_backoff")
            unit = " ms" if field.endswith("_ms") else ""
            found.append(f"{option} {actual}{unit} instead of {wanted}{unit}")
    return found


def _needs_update(name: str, fixed: list[str], changeable: list[str], *, update: bool) -> bool:
    """Report whether to alter an existing object. Warn about the settings that stay different."""
    if fixed:
        message, remedy = (
            f"{name} exists with {', '.join(fixed)}, which cannot change",
            "state the existing value, or use another name",
        )
        if update:
            raise AlmanacError("invalid_argument", message, remedy)
        warn_once(f"The {message}; {remedy}")
    if changeable and not update:
        warn_once(f"The {name} exists with {', '.join(changeable)}; to apply the new settings, pass update=True")
    return bool(changeable) and update

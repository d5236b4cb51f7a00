"""The Python side of values_test.go. Its argument is the address of a node."""

import base64
import sys
import threading
from datetime import datetime, timedelta, timezone
from typing import Any

from almanac import Almanac, Handle, JobError
from pydantic import Base64Bytes, BaseModel, TypeAdapter

TIME = datetime(2031, 5, 6, 7, 8, 9, 123456, tzinfo=timezone.utc)
DURATION = timedelta(hours=49, seconds=30.5)
BYTES = b"\x89P\xff\xfe"
INTEGER = 2**53 + 1


class Account(BaseModel):
    id: int


class Refund(BaseModel):
    user_id: int = 0
    amount_cents: int = 0


almanac = Almanac(sys.argv[1])
queues = {language: almanac.queue(language, pydantic=True) for language in ["go", "python", "typescript"]}
own = queues["python"]


@own.task(attempts=1)
def time(value: datetime) -> datetime:
    assert value == TIME, value
    return value


@own.task(attempts=1)
def duration(value: timedelta) -> timedelta:
    assert value == DURATION, value
    return value


@own.task(name="bytes", attempts=1)
def binary(value: Base64Bytes) -> str:
    assert value == BYTES, value
    return base64.b64encode(value).decode()


@own.task(attempts=1)
def integer(value: Account) -> dict[str, str]:
    assert value.id == INTEGER, value
    return {"id": str(value.id)}


@own.task(attempts=1)
def refund(value: Refund) -> str:
    return f"{value.user_id} {value.amount_cents}"


@own.task(attempts=1)
def plain_bytes(value: bytes) -> int:
    return len(value)


@queues["go"].task(name="bytes")
def read_as_text(value: str) -> bytes:
    raise NotImplementedError


def call(language: str, name: str, *args: object, **kwargs: object) -> Any:
    return queues[language].reference(name).enqueue(*args, **kwargs).result()


def check(language: str, name: str, sent: object, annotation: Any, want: object) -> None:
    got = TypeAdapter(annotation).validate_python(call(language, name, sent))
    assert got == want, f"{language} has returned the {name} {got!r}"


def check_refusal(handle: Handle[Any], want: str) -> None:
    try:
        got = handle.result()
    except JobError as error:
        got = error
    assert want in str(got), got


with almanac, almanac.start_serving([own]):
    for language in queues:
        check(language, "time", TIME, datetime, TIME)
        check(language, "duration", DURATION, timedelta, DURATION)
        check(language, "bytes", base64.b64encode(BYTES).decode(), Base64Bytes, BYTES)
        check(language, "integer", {"id": str(INTEGER)}, Account, Account(id=INTEGER))
        print("checked", language, flush=True)
    assert call("go", "refund", user_id=17, amount_cents=4200) == "17 4200"
    check_refusal(queues["go"].reference("bytes").enqueue(b"note"), "needs base64")
    check_refusal(read_as_text.enqueue(base64.b64encode(BYTES).decode()), "annotate pydantic.Base64Bytes")
    print("checked forms", flush=True)
    threading.Event().wait()

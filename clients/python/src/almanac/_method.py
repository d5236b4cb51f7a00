"""Typed references to the methods of the API."""

from dataclasses import dataclass
from typing import Generic, TypeVar

from google.protobuf.message import Message

Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response", bound=Message)


@dataclass(frozen=True)
class Method(Generic[Request, Response]):
    """A method that returns one response."""

    path: str
    request: type[Request]
    response: type[Response]


@dataclass(frozen=True)
class StreamMethod(Generic[Request, Response]):
    """A method that returns a stream of responses."""

    path: str
    request: type[Request]
    response: type[Response]

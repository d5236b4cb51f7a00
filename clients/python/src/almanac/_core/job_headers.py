"""The headers with which a job has its own number of attempts, or expires."""

from collections.abc import Mapping
from datetime import date

from almanac._core.values import Duration, duration_ms

ATTEMPTS_HEADER = "almanac-attempts"
EXPIRES_HEADER = "almanac-expires-ms"
JOB_HEADERS = ATTEMPTS_HEADER, EXPIRES_HEADER

MAX_ATTEMPTS = 1_000_000  # the most that a group allows


def check_attempts(attempts: int) -> int:
    if not isinstance(attempts, int) or not 1 <= attempts <= MAX_ATTEMPTS:
        raise ValueError(f"attempts must be a whole number from 1 to {MAX_ATTEMPTS:,}, but is {attempts!r}")
    return attempts


def encode_attempts(attempts: int | None) -> dict[str, str]:
    return {} if attempts is None else {ATTEMPTS_HEADER: f"{check_attempts(attempts):d}"}


def decode_attempts(headers: Mapping[str, bytes]) -> int | None:
    """Like the nodes, ignore an invalid value."""
    text = headers.get(ATTEMPTS_HEADER, b"").lstrip(b"0")
    is_valid = text.isdigit() and len(text) <= len(str(MAX_ATTEMPTS)) and int(text) <= MAX_ATTEMPTS
    return int(text) if is_valid else None


def encode_expires(expires: Duration | None) -> dict[str, str]:
    if expires is None:
        return {}
    if isinstance(expires, date):
        raise TypeError("`expires` is a duration after the job's due time, not a time; subtract the due time from it")
    expires_ms = duration_ms(expires)
    if not expires_ms:
        raise ValueError("`expires` must be positive; omit it for a job that never expires")
    return {EXPIRES_HEADER: str(expires_ms)}

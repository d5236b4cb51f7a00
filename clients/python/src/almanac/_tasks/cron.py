"""The check of a task's cron rule that a worker cannot leave to the nodes."""

import re

# It captures the weekdays of a rule whose day of the month is ?.
_QUARTZ_WEEKDAYS = re.compile(r"\s*(?:\S+\s+){2,3}\?\s+\S+\s+(\S+)(?:\s+\*)?\s*")
# It matches the numbers that are weekdays, and not steps or ordinals.
_WEEKDAY_NUMBER = re.compile(r"(?<![^,-])[0-9]+")
_WEEKDAY_NAMES = ("sun", "mon", "tue", "wed", "thu", "fri", "sat", "sun")


def check_weekdays(cron: str) -> None:
    """Reject a rule in Quartz's style with numbers as its weekdays, which would run a day late.

    The nodes reject it too, but a worker does not submit a rule that is stored already.
    """
    match = _QUARTZ_WEEKDAYS.fullmatch(cron)
    weekdays = match[1] if match else ""
    numbers = [int(digits) for digits in _WEEKDAY_NUMBER.findall(weekdays)]
    if numbers and all(1 <= number <= 7 for number in numbers):
        raise ValueError(
            f"the day of the week in the cron rule {cron!r} is ambiguous; write {_named(weekdays, sunday=1)} "
            f"if the rule is from Quartz, and otherwise {_named(weekdays, sunday=0)}"
        )


def _named(weekdays: str, *, sunday: int) -> str:
    return _WEEKDAY_NUMBER.sub(lambda number: _WEEKDAY_NAMES[int(number[0]) - sunday], weekdays)

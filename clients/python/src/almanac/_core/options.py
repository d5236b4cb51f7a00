"""Checks keyword arguments."""

from collections.abc import Mapping


def check_options(options: Mapping[str, object], kind: type) -> None:
    """Reject the keys that a TypedDict lacks, which Python does not do for `**options`."""
    if unknown := options.keys() - kind.__annotations__.keys():
        raise TypeError(f"there is no option {min(unknown)!r}; the options are {', '.join(kind.__annotations__)}")

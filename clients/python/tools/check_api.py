"""Fail if the package's public API would break a program that was written for a release.

Usage: check_api.py RELEASED_SOURCE CURRENT_SOURCE
"""

import sys

import griffe


def is_internal(breakage: griffe.Breakage) -> bool:
    """Report whether a change concerns something that no program can rely on."""
    # This constructor takes the private Session, so only `start_worker` can call it.
    if breakage.obj.path.endswith(".AsyncWorker.__init__"):
        return True
    # To Griffe, a method that `blocking` adapts is an attribute. Writing it out changes no call.
    if breakage.kind == griffe.BreakageKind.OBJECT_CHANGED_KIND:
        return breakage.obj.path.endswith(".Handle.send_signal") and breakage.obj.is_function
    # Griffe compares the source of assignments in `__init__`, which a writable property replaces.
    changed_value = breakage.kind == griffe.BreakageKind.ATTRIBUTE_CHANGED_VALUE
    return changed_value and breakage.obj.labels in ({"instance-attribute"}, {"property", "writable"})


def main(released_source: str, current_source: str) -> int:
    """Print the breaking changes, and return the exit status."""
    released = griffe.load("almanac", search_paths=[released_source], resolve_aliases=True)
    current = griffe.load("almanac", search_paths=[current_source], resolve_aliases=True)
    breakages = [b for b in griffe.find_breaking_changes(released, current) if not is_internal(b)]
    for breakage in breakages:
        print(breakage.explain())
    return 1 if breakages else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

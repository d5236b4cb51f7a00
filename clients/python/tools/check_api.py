"""Fail if the package's public API has a break that the changelog does not name.

A break is named if the section "Upgrading from VERSION" has its name in backticks. The name of a
member includes its class, as in `Queue.sync`.

Usage: check_api.py RELEASED_SOURCE CURRENT_SOURCE CHANGELOG VERSION
"""

import re
import sys
from pathlib import Path

import griffe


def is_internal(breakage: griffe.Breakage) -> bool:
    """Report whether a change concerns something that no program can rely on."""
    # This constructor takes the private Session, so only `start_worker` can call it.
    if breakage.obj.path.endswith(".AsyncWorker.__init__"):
        return True
    # In 0.5.0, an adapter created this method, which Griffe therefore saw as an attribute.
    if breakage.kind == griffe.BreakageKind.OBJECT_CHANGED_KIND:
        return name_of(breakage) == "Transaction.scan"
    if breakage.kind != griffe.BreakageKind.ATTRIBUTE_CHANGED_VALUE:
        return False
    # The adapter of blocking iterators has lost this private argument.
    if str(breakage.old_value).replace(", step=32", "") == str(breakage.new_value):
        return True
    # Griffe compares the source of assignments in `__init__`, which a writable property replaces.
    return breakage.obj.labels in ({"instance-attribute"}, {"property", "writable"})


def name_of(breakage: griffe.Breakage) -> str:
    """Return the name of the broken object, without its module."""
    names = [breakage.obj.name]
    parent = breakage.obj.parent
    while parent is not None and parent.is_class:
        names.insert(0, parent.name)
        parent = parent.parent
    return ".".join(names)


def named_breaks(changelog: str, heading: str) -> set[str]:
    """Return the names in backticks in a section, including its subsections."""
    rest = changelog.partition(f"\n### {heading}\n")[2]
    section = re.split(r"^#{1,3} ", rest, flags=re.MULTILINE)[0]
    return set(re.findall(r"`([^`\n]+)`", section))


def main(released_source: str, current_source: str, changelog: str, version: str) -> int:
    """Print the breaks that are not named, and return the exit status."""
    released = griffe.load("almanac", search_paths=[released_source], resolve_aliases=True)
    current = griffe.load("almanac", search_paths=[current_source], resolve_aliases=True)
    heading = f"Upgrading from {version}"
    named = named_breaks(Path(changelog).read_text(encoding="utf-8"), heading)
    breakages = [b for b in griffe.find_breaking_changes(released, current) if not is_internal(b)]
    unnamed = [b for b in breakages if name_of(b) not in named]
    for breakage in unnamed:
        print(breakage.explain())
        print(f'  Undo that, or name `{name_of(breakage)}` in the section "{heading}" of the changelog.')
    return 1 if unnamed else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

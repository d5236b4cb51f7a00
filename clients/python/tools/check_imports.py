"""Fail if a folder imports a later one, or if modules form a cycle.

Usage: ruff analyze graph --preview src | check_imports.py
"""

import json
import sys
from graphlib import TopologicalSorter
from pathlib import Path

LAYERS = [
    "_method",
    "api",
    "_core",
    "_transport",
    "_keys",
    "_events",
    "_transactions",
    "_steps",
    "_worker",
    "_workflows",
    "_tasks",
    "_client",
    "_blocking",
    "_pickles",
    "__init__",
    "_exit",
    "_processes",
    "__main__",
    "testing",
    "_pytest_plugin",
    "django",
]


def layer(module: str) -> int:
    """Return the position of a module's folder, or of a module at the top level."""
    top = Path(module).relative_to("src/almanac").parts[0]
    return LAYERS.index(Path(top).stem)


def main() -> int:
    """Print the wrong imports, and return the exit status."""
    graph: dict[str, list[str]] = json.load(sys.stdin)
    wrong = [(module, other) for module in graph for other in graph[module] if layer(other) > layer(module)]
    for module, other in wrong:
        print(f"{module} must not import {other}, which is in a later layer")
    TopologicalSorter(graph).prepare()  # Its error lists the modules of a cycle.
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())

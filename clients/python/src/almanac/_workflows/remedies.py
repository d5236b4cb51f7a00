"""The notes that tell an operator how to repair a stuck workflow.

They follow the first line of the job's error, which is shortened to make room for them. They have
placeholders for the queue and the ID, so that equal failures stay equal.
"""

import shlex


def mismatch(call: str) -> str:
    return f" (deploy matching code, or rewind with `{_rewind(call)}`)"


def permanent_failure(call: str) -> str:
    return (
        " (a retry does not repeat a failed step after which the workflow has made another call;"
        f" rewind with `{_rewind(call)}`)"
    )


def dead_child(call: str) -> str:
    return f" (a retry does not read a dead child again; retry the child, and then rewind with `{_rewind(call)}`)"


def full_history() -> str:
    return (
        " (let a long loop return flow.restart(...); to repair this job, guard that with flow.changed,"
        f" and rewind to the last step with `{_rewind('')}`)"
    )


def _rewind(call: str) -> str:
    name = call.partition(" ")[2] or "NAME"
    return f"almanac event retry QUEUE --group workers --id ID --from-step {shlex.quote(name)}"

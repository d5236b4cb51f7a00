"""The notes that tell an operator how to repair a stuck workflow.

They follow the first line of the job's error, which is shortened to make room for them. They have
placeholders for the queue and the ID, so that equal failures stay equal.
"""

import json
import shlex


def mismatch(deploy: str) -> str:
    """Advise no rewind, which most such jobs do not need, and which starts their timers again."""
    return f' ({deploy}; then retry the job, and only if it fails again, see "Repair a workflow" in the manual)'


def call_mismatch(guard: str | None) -> str:
    """`guard` is one that the history has, and that the function has not asked."""
    deploy = (
        'guard new code with flow.changed, as "Change a workflow" in the manual shows,'
        " keep clocks, random values and I/O in steps, and pass only tasks to asyncio.as_completed"
    )
    if guard is None:
        return mismatch(deploy)
    name = json.dumps(guard, ensure_ascii=False)
    cause = f"if a rollback has removed the guard {name}, the job has run under newer code"
    cure = "deploy that guard again, with an empty step if its work must not run"
    return mismatch(f"{cause}: {cure}; otherwise, {deploy}")


def permanent_failure(call: str) -> str:
    return (
        " (a retry does not repeat a failed step after which the workflow has made another call;"
        f" rewind with `{_rewind(call)}`)"
    )


def dead_child(call: str) -> str:
    return (
        " (only if a dead child is the cause, and the workflow has done nothing in its place,"
        f" retry the child, and then rewind with `{_rewind(call)}`)"
    )


def missing_result(queue: str, call: str) -> str:
    return f' (raise the retention of the queue "{queue}"; to run all these children again, rewind: `{_rewind(call)}`)'


def ignored_cancel(*, is_step: bool) -> str:
    if is_step:
        cleanup = "if this step cleans up, give it cancellable=False, and retry the job"
    else:
        cleanup = "a cleanup can only run steps with cancellable=False, so let one enqueue a job that waits"
    return f" (raise Cancelled again after catching it, also from the results of gather or wait; {cleanup})"


def skipped_step() -> str:
    return (
        " (if it is, do its work and the rest of the cleanup by hand, and give such steps cancellable=False;"
        " then end the job with a forced cancel)"
    )


def abandoned_branch() -> str:
    return (
        " (do the rest of its cleanup by hand, and clean up outside the TaskGroup, or wait for all branches with"
        " gather(..., return_exceptions=True); then end the job with a forced cancel)"
    )


def full_history() -> str:
    return (
        " (let a long loop return flow.restart(...); to repair this job, guard that with flow.changed,"
        f" and rewind to the last step with `{_rewind('')}`)"
    )


def _rewind(call: str) -> str:
    name = call.partition(" ")[2]
    if not name or not name.isprintable() or "`" in name:  # Those would end the command inside its quotes.
        name = "NAME"
    return f"almanac event retry QUEUE --group workers --id ID --from-step {shlex.quote(name)}"

"""An instance of each public value and error. To record the pickles of a release, run:

PYTHONPATH=RELEASE/clients/python/src python tests/pickle_samples.py >tests/pickles/VERSION.pickle
"""

import pickle
import sys
from datetime import datetime, timedelta, timezone

import almanac


def public_samples() -> list[object]:
    time = datetime(2030, 1, 1, tzinfo=timezone.utc)
    ref = almanac.EventRef(1, 2, 3)
    published = almanac.Published("published", time, ref)
    error = almanac.AlmanacError("item_refused", "message", "remedy")
    error.refused = almanac.Refusal(1, "already_due", "")
    error.results = [published]
    samples = [
        ref,
        published,
        error,
        error.refused,
        almanac.Change(b"key", b"", 3, deleted=True),
        almanac.Entry(b"key", b"value", 3, 2, 1),
        almanac.Event("id", b"key", b"payload", {"header": b"1"}, time, "due", ref, {"group": "acked"}),
        almanac.GiveUp("hopeless"),
        almanac.JobError("dead", "declined"),
        almanac.JobInfo("succeeded", 0.5, [1], "", 2, None, time),
        almanac.JobLost("lost"),
        almanac.NewEvent({"a": 1}, id="id", at=time),
        almanac.PendingPublish("duplicate"),
        almanac.Schedule("name", None, None, timedelta(hours=1), False, b"payload", {}, True, time),
        almanac.Snooze(5),
        almanac.Suspended(),
        almanac.UnknownOutcomeError("unknown_outcome", "message"),
    ]
    if hasattr(almanac, "Flow"):  # since 0.3.0
        samples += [
            almanac.Cancelled("cancelled"),
            almanac.JobInfo("running", None, None, "", 0, None, None, cancelling=True),
            almanac.Signal("name", [1]),
            almanac.StepError("step", "ValueError", "message"),
        ]
    if hasattr(almanac, "Jobs"):  # since 0.5.0
        samples += [
            almanac.JobsChanged(2, {"running": 1}),
            almanac.ListedJob("id", b"", "t", "dead", b"{}", {}, time, ref, "q/id", 1, 1, "no", None, time, False),
            almanac.NewEvent(id="id", unique="unfinished"),
        ]
    if hasattr(almanac, "Retry"):  # since 0.6.0
        attempt = almanac.JobAttempt(time, time, "host:17", "failed", "no")
        samples += [
            attempt,
            almanac.JobError("cancelled", expired=True),
            almanac.JobInfo("backoff", None, None, "no", 1, time, None, attempts=(attempt,), waits_for="backoff"),
            almanac.JobsChanged(2, {}, cancelling=1),
            almanac.QueueStats(1, 2, 3, 4, 5, timedelta(seconds=6), True, 7, 0.5, 8),
            almanac.Retry(timedelta(minutes=5)),
        ]
    return samples


def all_samples() -> list[object]:
    """Add the private subclasses, which a program catches as `AlmanacError`."""
    errors = sys.modules[almanac.AlmanacError.__init__.__module__]
    subclasses = errors.EndpointError, errors.NotSentError, errors.ProxyError
    return [subclass("unavailable", "message") for subclass in subclasses] + public_samples()


if __name__ == "__main__":
    pickle.dump(all_samples(), sys.stdout.buffer)

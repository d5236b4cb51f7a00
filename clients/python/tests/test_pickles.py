import pickle
import subprocess
import sys
from pathlib import Path
from typing import get_type_hints

import pytest
from pickle_samples import all_samples, public_samples

PICKLES = Path(__file__).with_name("pickles")


def contents(values):
    """Errors compare by identity."""
    return [(type(v), v.args, vars(v)) if isinstance(v, BaseException) else v for v in values]


@pytest.mark.parametrize(("release", "count"), [("0.2.0", 20), ("0.3.0", 24), ("0.4.0", 24), ("0.5.0", 27)])
def test_pickles_of_a_release_load(release, count):
    loaded = pickle.loads((PICKLES / f"{release}.pickle").read_bytes())
    assert contents(loaded) == contents(all_samples()[:count])


def test_pickled_call_of_0_2_0_can_be_enqueued(proxied):
    """The file holds `queue("pickled").reference("double").prepare(21)`."""
    call = pickle.loads((PICKLES / "0.2.0-call.pickle").read_bytes())
    queue = proxied.queue("pickled")
    queue.task(name="double")(lambda n: 2 * n)
    with proxied.start_serving([queue]):
        assert queue.enqueue_many([call])[0].result(60) == 42


def test_pickled_calls_of_0_5_0_stay_unique(almanac):
    """The file holds unique calls of `double(21)` and `chat("pickled")`, whose ID is "chat"."""
    calls = pickle.loads((PICKLES / "0.5.0-calls.pickle").read_bytes())
    queue = almanac.queue("pickled-unique")
    queue.task(name="double")(lambda n: 2 * n)

    @queue.workflow()
    def chat(flow, greeting):
        return [greeting, flow.receive("message").value]

    doubled, _ = queue.enqueue_many(calls)
    assert [handle.duplicate for handle in queue.enqueue_many(calls)] == [True, True]
    joined = chat.using(id="chat").signal_or_start("message", "hello", "ignored")
    with almanac.start_serving([queue]):
        assert doubled.result(60) == 42
        assert joined.result(60) == ["pickled", "hello"]
    assert [handle.duplicate for handle in queue.enqueue_many(calls)] == [False, False]


def test_pickle_loads_before_the_package_is_imported():
    program = "import pickle, sys; pickle.load(sys.stdin.buffer)"
    subprocess.run([sys.executable, "-c", program], input=(PICKLES / "0.2.0.pickle").read_bytes(), check=True)


def test_new_pickles_name_only_the_public_module():
    pickled = pickle.dumps(public_samples())
    assert b"almanac._" not in pickled
    assert contents(pickle.loads(pickled)) == contents(public_samples())


def test_annotations_resolve_in_the_public_module():
    for sample in public_samples():
        get_type_hints(type(sample))

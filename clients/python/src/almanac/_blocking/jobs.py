"""The jobs of a queue in the blocking client."""

from almanac._blocking.bridge import Wrapper, blocking, iterating
from almanac._tasks.jobs import AsyncJobs


class Jobs(Wrapper[AsyncJobs]):
    """The jobs of a queue, with the methods of `AsyncJobs`."""

    def __init__(self, jobs: AsyncJobs) -> None:
        self._async = jobs

    count = blocking(AsyncJobs.count)
    list = iterating(AsyncJobs.list)
    retry = blocking(AsyncJobs.retry)
    cancel = blocking(AsyncJobs.cancel)
    delete = blocking(AsyncJobs.delete)

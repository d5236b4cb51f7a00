"""Usage: load.py ENDPOINTS CALLERS

The load of TestOverload in internal/test/chaos. It prints "." for each publish. A worker of the
same client holds one job, and prints "s" when that starts and "x" if it is lost.
"""

import asyncio
import os
import sys

from almanac import AlmanacError, AsyncAlmanac


async def hold(job):
    print("s", end="", flush=True)
    while not job.lost:  # noqa: ASYNC110 - The job offers no event.
        await asyncio.sleep(0.1)
    print("x", end="", flush=True)


async def publish_forever(almanac, payload):
    while True:
        try:
            await almanac.publish("busy", payload)
            print(".", end="", flush=True)
        except AlmanacError as error:
            print(error, file=sys.stderr)


async def main(endpoints, callers):
    almanac, payload = AsyncAlmanac(endpoints.split(",")), os.urandom(10_000)
    await asyncio.gather(almanac.work("held", "g", hold), *(publish_forever(almanac, payload) for _ in range(callers)))


asyncio.run(main(sys.argv[1], int(sys.argv[2])))

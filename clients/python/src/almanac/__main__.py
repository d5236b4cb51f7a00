"""The commands `python -m almanac worker` and `python -m almanac sync`."""

import argparse
import asyncio
import importlib
import logging
import sys
from collections.abc import Sequence

from almanac import Almanac, AlmanacError, AsyncAlmanac, _processes
from almanac._blocking import bridge
from almanac._exit import bounded_exit
from almanac._tasks.weights import join_weights


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m almanac", description="Run the tasks that modules declare.")
    commands = parser.add_subparsers(dest="command", required=True)
    worker = commands.add_parser("worker", help="run jobs until SIGINT or SIGTERM")
    _processes.add_arguments(worker)
    sync = commands.add_parser("sync", help="apply the settings and cron rules of queues")
    sync.add_argument("--queues", type=lambda text: text.split(","), metavar="A,B", help="default: all that have tasks")
    sync.add_argument("--prune", action="store_true", help="delete the cron rules that the modules lack")
    for command in worker, sync:
        command.add_argument("modules", nargs="+", metavar="MODULE", help="a module with tasks, such as app.tasks")
    return parser


def _find_client(modules: Sequence[str]) -> Almanac | AsyncAlmanac:
    values = [value for name in modules for value in vars(importlib.import_module(name)).values()]
    # `isinstance` would evaluate the lazy proxies of web frameworks.
    clients: set[Almanac | AsyncAlmanac] = {
        value for value in values if issubclass(type(value), Almanac | AsyncAlmanac)
    }
    with_queues = [client for client in clients if _core(client)._queues]
    if len(with_queues) != 1:
        sys.exit(f"almanac: the modules must define or import one client with queues, but have {len(with_queues)}")
    return with_queues[0]


def _core(client: Almanac | AsyncAlmanac) -> AsyncAlmanac:
    return client._async if isinstance(client, Almanac) else client


def _queues_to_sync(client: Almanac | AsyncAlmanac, named: Sequence[str] | None) -> Sequence[str]:
    """A queue without tasks must be named, because its cron rules may belong to another program."""
    queues = _core(client)._queues
    if named:
        if not queues.keys() >= set(named):
            sys.exit(f"almanac: --queues must name declared queues: {', '.join(queues)}")
        return named
    for name, queue in queues.items():
        if not queue.tasks:
            logging.getLogger("almanac").warning(
                "The queue %r has no tasks, and is skipped unless --queues names it", name
            )
    return _queues_with_tasks(client)


def _queues_with_tasks(client: Almanac | AsyncAlmanac) -> list[str]:
    names = [name for name, queue in _core(client)._queues.items() if queue.tasks]
    if not names:
        sys.exit("almanac: the modules declare no tasks")
    return names


def _sync(client: Almanac | AsyncAlmanac, names: Sequence[str], *, prune: bool) -> None:
    for name in names:
        bridge.run(_core(client).queue(name).sync(prune=prune))


def _serve(
    client: Almanac | AsyncAlmanac, names: Sequence[str], weights: Sequence[float], options: argparse.Namespace
) -> None:
    logging.getLogger("almanac").info("The worker serves %s", ", ".join(names))
    if isinstance(client, Almanac):
        queues = join_weights([client.queue(name) for name in names], weights)
        client.serve(queues, concurrency=options.concurrency, stop_timeout=options.stop_timeout)
    else:
        asyncio.run(_serve_async(client, names, weights, options))


async def _serve_async(
    client: AsyncAlmanac, names: Sequence[str], weights: Sequence[float], options: argparse.Namespace
) -> None:
    queues = join_weights([client.queue(name) for name in names], weights)
    with bounded_exit():  # `asyncio.run` itself waits for abandoned tasks and their threads.
        await client.serve(queues, concurrency=options.concurrency, stop_timeout=options.stop_timeout)


def _main() -> None:
    options = _parser().parse_args()
    client = _find_client(options.modules)
    if not logging.getLogger().handlers:
        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s")
        logging.getLogger("httpx").setLevel(logging.WARNING)
    if options.command == "sync":
        _sync(client, _queues_to_sync(client, options.queues), prune=options.prune)
        return
    declared = _queues_with_tasks(client)
    try:
        names, weights = _processes.parse_queues(options.queues)
    except ValueError as error:
        sys.exit(f"almanac: --queues: {error}")
    names = names or declared
    if len(set(names).intersection(declared)) < len(names):
        sys.exit(f"almanac: --queues must name distinct queues with tasks: {', '.join(declared)}")
    _processes.run(
        options.processes,
        queues=[_core(client).queue(name)._spec for name in names],
        serve=lambda: _serve(client, names, weights, options),
    )


if __name__ == "__main__":
    try:
        with bounded_exit():
            _main()
    except AlmanacError as error:
        sys.exit(f"almanac: {error}")

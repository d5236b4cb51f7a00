from argparse import ArgumentParser
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, CommandError

from almanac import AlmanacError, _processes
from almanac._exit import bounded_exit
from almanac._tasks.weights import join_weights
from almanac.django import _runner


class Command(BaseCommand):
    help = "Run tasks until SIGINT or SIGTERM."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="an alias in the setting TASKS")
        _processes.add_arguments(parser)

    def run_from_argv(self, argv: list[str]) -> None:
        with bounded_exit():  # A program that uses `call_command` must keep running.
            super().run_from_argv(argv)

    def handle(self, **options: Any) -> None:
        try:
            names, weights = _processes.parse_queues(options["queues"])
        except ValueError as error:
            raise CommandError(f"--queues: {error}") from error
        try:
            backend, queues = _runner.load(options["backend"], names)
            if options["verbosity"]:
                self.stdout.write(f"The worker serves {', '.join(queue.name for queue in queues)}")
            _processes.run(
                options["processes"],
                queues=[queue._spec for queue in queues],
                serve=lambda: backend.client.serve(
                    join_weights(queues, weights),
                    concurrency=options["concurrency"],
                    stop_timeout=options["stop_timeout"],
                ),
            )
        except (AlmanacError, ImproperlyConfigured) as error:
            raise CommandError(error) from error

from argparse import ArgumentParser
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, CommandError

from almanac import AlmanacError
from almanac.django import _runner


class Command(BaseCommand):
    help = "Create the queues, and apply their settings and cron rules."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="an alias in the setting TASKS")
        parser.add_argument("--queues", type=lambda text: text.split(","), metavar="A,B", help="default: all")
        parser.add_argument("--prune", action="store_true", help="delete the cron rules that the settings lack")

    def handle(self, **options: Any) -> None:
        try:
            _, queues = _runner.load(options["backend"], options["queues"])
            for queue in queues:
                queue.sync(prune=options["prune"])
        except (AlmanacError, ImproperlyConfigured) as error:
            raise CommandError(error) from error

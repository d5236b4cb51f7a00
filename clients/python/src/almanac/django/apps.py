"""Installs the outbox during `migrate`."""

from importlib import resources

from django.apps import AppConfig
from django.db import connections
from django.db.models.signals import pre_migrate
from django.tasks import task_backends

from almanac.django import AlmanacBackend


class AlmanacConfig(AppConfig):
    name = "almanac.django"
    label = "almanac"

    def ready(self) -> None:
        # A migration would already count as applied when a project turns the outbox on later.
        pre_migrate.connect(_install_outbox, sender=self)


def _install_outbox(using: str, **_: object) -> None:
    if any(isinstance(backend, AlmanacBackend) and backend.outbox == using for backend in task_backends.all()):
        with connections[using].cursor() as cursor:
            cursor.execute(resources.files("almanac.django").joinpath("outbox.sql").read_text())

"""A backend for `django.tasks`. It needs Django 6."""

from almanac.django._backend import AlmanacBackend
from almanac.django._runner import get_queues
from almanac.django._workflows import workflow

__all__ = ["AlmanacBackend", "get_queues", "workflow"]

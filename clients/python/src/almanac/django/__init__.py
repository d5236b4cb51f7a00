"""A backend for `django.tasks`. It needs Django 6."""

from almanac.django._backend import AlmanacBackend

__all__ = ["AlmanacBackend"]

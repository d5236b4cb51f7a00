"""Finds a task by its path. Django keeps no list of tasks."""

import importlib
import sys

from django.apps import apps
from django.conf import settings
from django.tasks import Task


def find_task(path: str) -> Task | None:
    module_name, _, name = path.rpartition(".")
    if not _may_import(module_name):
        return None
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise  # The module exists, but one of its own imports fails.
        return None
    task = vars(module).get(name)
    return task if isinstance(task, Task) else None


def _may_import(module: str) -> bool:
    """The name comes from a job, and an import runs code, so it must belong to the project."""
    if module in sys.modules:
        return True
    parts = module.split(".")
    if "__main__" in parts or not all(map(str.isidentifier, parts)):
        return False
    project = (settings.SETTINGS_MODULE or "").partition(".")[0]
    packages = [project, *(config.name for config in apps.get_app_configs())]
    return any(f"{module}.".startswith(f"{package}.") for package in packages)

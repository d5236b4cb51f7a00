"""Finds a task by its path. Django keeps no list of tasks."""

import importlib
import os
from collections.abc import Mapping
from typing import Any

from django.apps import apps
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.tasks import Task
from django.tasks.exceptions import InvalidTask


def find_task(path: str) -> Task | None:
    """Producers and workers must agree, so what a process has already imported does not count."""
    owner, _, name = path.rpartition(".")
    members = _members(owner)
    if task := _as_task(members.get(name)):
        return task
    # After `name = task(function)`, the path is that of the function.
    tasks = map(_as_task, list(members.values()))
    return next((task for task in tasks if task and task.module_path == path), None)


def check_findable(task: Task) -> None:
    path = task.module_path
    if not _may_import(task.func.__module__):
        raise InvalidTask(
            f"A worker cannot import {path}. Move it to an installed application, or add its package to INSTALLED_APPS."
        )
    found = find_task(path)
    if not found or (found.func, found.takes_context) != (task.func, task.takes_context):
        raise InvalidTask(
            f"A worker cannot find this task at {path}. Put @task on a module-level function with a name of its own."
        )


def _members(path: str) -> Mapping[str, Any]:
    """Return the contents of a module or a class of the project."""
    if not _may_import(path):
        return {}
    owner, _, name = path.rpartition(".")
    # The package comes first. Otherwise, this thread would lock the module and wait for the
    # package, which another thread may be importing together with that module.
    member = _members(owner).get(name)
    try:
        return vars(importlib.import_module(path))
    except ModuleNotFoundError as error:
        if not f"{path}.".startswith(f"{error.name}."):
            raise  # The module exists, but one of its own imports fails.
    return vars(member) if issubclass(type(member), type) else {}


def _as_task(member: Any) -> Task | None:
    if type(member) is staticmethod:
        member = member.__func__
    return member if issubclass(type(member), Task) else None  # `isinstance` would evaluate lazy objects.


def _may_import(module: str) -> bool:
    """The name comes from a job, and an import runs code, so it must belong to the project."""
    parts = module.split(".")
    if "__main__" in parts or not all(map(str.isidentifier, parts)):
        return False
    # `override_settings` hides the name of the module.
    settings_module = settings.SETTINGS_MODULE or os.environ.get(ENVIRONMENT_VARIABLE, "")
    project = settings_module.partition(".")[0]
    packages = [project, *(config.name for config in apps.get_app_configs())]
    return any(f"{module}.".startswith(f"{package}.") for package in packages)

"""Runs the project `shop` with a node, PostgreSQL, an outbox relay and a worker."""

import importlib
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from almanac.testing import DevNode, _program


@contextmanager
def running(*command):
    with subprocess.Popen(command, cwd=Path(__file__).parent) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.fixture(scope="session")
def postgres():
    """The directory of the server's socket. It does not listen on TCP."""
    programs = Path(shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"))).resolve().parent
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    # That user may be unable to enter $TMPDIR, and a socket's path must be short.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        if user:
            shutil.chown(directory, user)

        def run(program, *args):
            subprocess.run([programs / program, "-D", directory, *args], user=user, cwd=directory, check=True)

        run("initdb", "--no-sync", "--no-locale", "--encoding=UTF8", "--auth=trust", "--username=postgres")
        run("pg_ctl", "start", "-l", "log", "-o", f"-F -h '' -p 5432 -k {directory}")
        yield directory
        run("pg_ctl", "stop", "-m", "immediate")


@pytest.fixture(scope="session")
def dsn(postgres):
    return f"host={postgres} port=5432 user=postgres dbname=postgres"


@pytest.fixture(scope="session")
def node():
    with DevNode() as node:
        yield node


@pytest.fixture(scope="session")
def relay(node, dsn):
    return partial(running, _program(), "outbox", "relay", "--endpoints", node.grpc_endpoint, "--database", dsn)


@pytest.fixture(scope="module")
def tasks(node, postgres, relay):
    import django  # The oldest Python, which tests the database libraries, has no Django 6.
    from django.core.management import call_command

    os.environ.update(DJANGO_SETTINGS_MODULE="shop.settings", SHOP_ALMANAC=node.endpoint, SHOP_POSTGRES=postgres)
    django.setup()
    for _ in range(2):  # Every deploy repeats it.
        call_command("migrate")
    options = "--queues=urgent=4,default=1", "--concurrency=1", "--processes=1"
    with relay(), running(sys.executable, "-m", "django", "almanac_worker", *options):
        yield importlib.import_module("shop.tasks")

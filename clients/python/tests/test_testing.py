import socket
import subprocess
import sys
from datetime import datetime, timezone

import pytest

from almanac.testing import DevNode


def test_node_ends_if_its_test_is_killed(until):
    test = "import os, almanac.testing as t; node = t.DevNode(); print(node.endpoint, flush=True); os._exit(0)"
    host, port = subprocess.check_output([sys.executable, "-c", test], text=True).split(":")

    def refused():
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port)))

    until(refused)


def test_failed_start_names_its_cause(monkeypatch):
    with pytest.raises(RuntimeError, match="2000"):
        DevNode(at=datetime(1999, 1, 1, tzinfo=timezone.utc))
    monkeypatch.setenv("ALMANAC_BIN", "/missing")
    with pytest.raises(FileNotFoundError, match="ALMANAC_BIN"):
        DevNode()

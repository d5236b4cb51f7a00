"""Starts the servers that the benchmarks compare."""

import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from almanac import Almanac

ON_POSTGRESQL = ("pg-boss", "dbos")

RESTATE_CONFIG = """
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-address = "127.0.0.1:{peer}"
ingress.bind-address = "127.0.0.1:{ingress}"
admin.bind-address = "127.0.0.1:{admin}"
"""


class Server(NamedTuple):
    pid: int
    address: str
    grpc_address: str  # only for Almanac


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


@contextmanager
def server(system: str, phase: str) -> Iterator[Server]:
    """Run the system's server, which fsyncs every write."""
    port, grpc, peer = free_ports(3)
    address, is_almanac = f"127.0.0.1:{port}", system.startswith("almanac")
    with tempfile.TemporaryDirectory() as data, tempfile.TemporaryFile("w+") as log:
        user, stop = None, signal.SIGKILL
        if is_almanac:
            command = ["almanac", "start", f"--data-dir={data}", f"--http={address}"]
            command += [f"--listen=127.0.0.1:{grpc}", f"--peer=127.0.0.1:{peer}"]
            if phase == "sleep":
                command.append("--memory=512MiB")
        elif system in ON_POSTGRESQL:
            user, stop = "nobody" if os.getuid() == 0 else None, signal.SIGQUIT
            if user:
                shutil.chown(data, user)
            subprocess.run(["initdb", "-A", "trust", "-U", "bench", data], stdout=log, user=user, cwd=data, check=True)
            command = ["postgres", "-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", data]
        elif system.startswith("restate"):
            Path(data, "restate.toml").write_text(RESTATE_CONFIG.format(ingress=port, admin=grpc, peer=peer))
            command = ["restate-server", "--config-file=restate.toml"]
            address += f",127.0.0.1:{grpc}"
        else:
            command = ["redis-server", "--dir", data, "--bind", "127.0.0.1", "--port", str(port)]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        env = os.environ | {"ALMANAC_TEST_FOUND_AT_ONCE": "1"}  # See localcluster.FoundAtOnce.
        with subprocess.Popen(command, stdout=log, stderr=log, user=user, cwd=data, env=env) as process:
            try:
                while not ready(system, port):
                    if process.poll() is not None:
                        log.seek(0)
                        raise RuntimeError(f"{command[0]} did not start: {log.read()}")
                    time.sleep(0.05)
                if is_almanac:
                    with Almanac(address) as almanac:
                        almanac.create_topic("bench")
                yield Server(process.pid, address, f"127.0.0.1:{grpc}")
            finally:
                process.send_signal(stop)


def ready(system: str, port: int) -> bool:
    if system in ON_POSTGRESQL:
        return subprocess.call(["pg_isready", "-q", "-h", "127.0.0.1", "-p", str(port)]) == 0
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0

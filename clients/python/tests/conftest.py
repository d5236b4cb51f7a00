import asyncio
import itertools
import threading
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from almanac import Almanac
from almanac._blocking import bridge
from almanac.testing import DevNode

names = (f"name-{n}" for n in itertools.count())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Escape the lone surrogates that tests log, because pytest-xdist can only transfer UTF-8."""
    report = yield
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    return report


@pytest.fixture(scope="session")
def node():
    """One node for the tests that neither advance its time nor change its settings."""
    with DevNode() as node:
        yield node


@pytest.fixture
def almanac(node):
    with Almanac(node.endpoint) as almanac:
        yield almanac


@pytest.fixture
def name():
    return next(names)


@pytest.fixture
def topic(almanac, name):
    almanac.create_topic(name, partitions=1)
    return name


@pytest.fixture
def until():
    def wait(condition):
        deadline = time.monotonic() + 60
        while not (result := condition()):
            assert time.monotonic() < deadline, "the condition did not become true"
            time.sleep(0.01)
        return result

    return wait


@pytest.fixture
def logged(caplog):
    """Returns the log's text. `caplog.text` can lag, because another thread emits the records."""

    async def flush():
        await asyncio.wrap_future(threading.current_thread().log_thread.submit(lambda: None))

    def read():
        bridge.run(flush())
        return caplog.text

    return read


class Proxy(ThreadingHTTPServer):
    """Forwards unary calls and finite streams to a node.

    `faults` maps a method's name to a function that takes the request's body and a function that
    forwards it. It returns a status, a body and optionally a false Content-Length, or None to close
    the connection.
    """

    request_queue_size = 512

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), ProxyHandler)
        self.target, self.endpoint = target, f"127.0.0.1:{self.server_port}"
        self.faults, self.requests = {}, []
        self.advertised = []  # replaces the addresses of the nodes
        self.type_parameters = ""  # follows the media type of each response

    def bodies(self, method):
        return [body for name, _, body in self.requests if name == method]

    def script(self, method, *steps):
        """Apply one fault to each of the next calls of a method."""
        remaining = iter(steps)
        self.faults[method] = lambda body, forward: next(remaining, lambda _, forward: forward())(body, forward)

    def handle_error(self, *_):
        """Clients may hang up at any time."""


class ProxyHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        method, body = self.path.rpartition("/")[2], self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((method, self.headers, body))
        headers = {"Content-Type": "application/proto"}

        def forward():
            connection = HTTPConnection(self.server.target)
            try:
                connection.request("POST", self.path, body, dict(self.headers))
                response = connection.getresponse()
                headers.update({name: response.getheader(name, "") for name in ("Content-Type", "Almanac-Time")})
                if cluster := response.getheader("Almanac-Cluster"):
                    headers.update({"Almanac-Cluster": cluster, "Almanac-Nodes": ",".join(self.server.advertised)})
                return response.status, response.read()
            finally:
                connection.close()

        if response := self.server.faults.get(method, lambda _, forward: forward())(body, forward):
            self.send_response(response[0])
            headers["Content-Type"] += self.server.type_parameters
            length = response[2] if len(response) > 2 else len(response[1])
            for name, value in {**headers, "Content-Length": length, "Connection": "close"}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response[1])

    def log_message(self, *_):
        pass


def run_proxy(node):
    with Proxy(node.endpoint) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01], daemon=True).start()
        yield proxy
        proxy.shutdown()


proxy = pytest.fixture(run_proxy, name="proxy")
second_proxy = pytest.fixture(run_proxy, name="second_proxy")
third_proxy = pytest.fixture(run_proxy, name="third_proxy")


@pytest.fixture
def proxied(proxy):
    with Almanac(proxy.endpoint) as almanac:
        yield almanac

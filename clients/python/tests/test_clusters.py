"""A client keeps to one cluster, and learns of its nodes."""

import itertools
import threading

import httpcore
import httpx
import pytest

from almanac import Almanac, AlmanacError
from almanac._transport.http import Connections
from almanac._transport.membership import Membership
from almanac.testing import DevNode


@pytest.fixture(scope="module")
def other():
    with DevNode() as node:
        yield node


@pytest.fixture(autouse=True)
def quick_surveys(monkeypatch):
    monkeypatch.setattr("almanac._transport.membership._SUCCESSION_INTERVAL", 0)
    monkeypatch.setattr("almanac._transport.membership._FIRST_RETURN_INTERVAL", 0.05)


def stop(proxy):
    proxy.target = "127.0.0.1:0"


def exists(node, key):
    with Almanac(node.endpoint) as almanac:
        return almanac.get(key) is not None


def test_client_fails_if_its_endpoints_belong_to_different_clusters(proxy, second_proxy, other, name):
    second_proxy.target = other.endpoint
    together = threading.Barrier(2)
    for each in proxy, second_proxy:
        each.script("Level", lambda _, forward: (forward(), together.wait(60))[0])
    with Almanac([proxy.endpoint, second_proxy.endpoint]) as almanac, pytest.raises(AlmanacError) as caught:
        almanac.put(name, "v")
    assert caught.value.reason == "invalid_argument"
    assert proxy.endpoint in caught.value.message
    assert second_proxy.endpoint in caught.value.message


def test_client_follows_another_cluster_only_once_most_endpoints_have_changed(proxy, second_proxy, other, name):
    with Almanac([proxy.endpoint, second_proxy.endpoint]) as almanac:
        almanac.put(name, "first")
        proxy.target = other.endpoint
        stop(second_proxy)
        sent = len(proxy.bodies("Put"))
        writer = threading.Thread(target=almanac.put, args=[name, "second"])
        writer.start()
        while len(proxy.bodies("Put")) < sent + 3 and writer.is_alive():
            writer.join(0.01)
        assert not exists(other, name)
        second_proxy.target = other.endpoint
        writer.join()
    assert exists(other, name)


def test_client_with_one_endpoint_sends_no_probe_and_follows_a_replacement(proxy, proxied, other, name):
    proxied.put(name, "first")
    assert [method for method, _, _ in proxy.requests] == ["Level", "Put"]
    own, proxy.target = proxy.target, other.endpoint
    proxied.put(name, "second")
    assert exists(other, name)
    proxy.target = own
    proxied.put(name, "back in the first cluster")


def test_client_keeps_its_cluster_while_a_load_balancer_also_leads_to_another(proxy, proxied, other, name):
    proxied.put(name, "first")
    own, proxy.target = proxy.target, other.endpoint
    probes = itertools.count(1)

    def balance(_, forward):
        if next(probes) == 10:
            proxy.target = own
        return forward()

    proxy.faults["Level"] = balance
    proxied.put(name, "second")
    assert not exists(other, name)


def test_worker_moves_only_to_a_learned_address_of_its_cluster(
    almanac, proxy, proxied, second_proxy, third_proxy, other, topic, until
):
    foreign, learned = second_proxy, third_proxy
    foreign.target = other.endpoint
    proxy.advertised = learned.advertised = [proxy.endpoint, foreign.endpoint, learned.endpoint]
    ran = threading.Event()
    with proxied.start_worker(topic, "g", lambda _: ran.set()):
        until(lambda: proxy.bodies("ReceiveAny"))
        assert not learned.requests
        stop(proxy)
        until(lambda: learned.bodies("ReceiveAny") and foreign.requests)
        almanac.publish(topic, "")
        assert ran.wait(60)
        polls, proxy.target = len(proxy.bodies("ReceiveAny")), learned.target
        until(lambda: len(proxy.bodies("ReceiveAny")) > polls)  # It returns to its endpoint.
    assert {headers["Almanac-Cluster"] for _, headers, _ in foreign.requests} == {"none"}


@pytest.mark.parametrize(
    ("endpoint", "allowed", "learned"),
    [
        ("https://a:7402", True, ["https://b:7402"]),
        ("http://a:7402/almanac", True, []),
        ("https://a", True, []),
        ("http://a:7402", False, []),
    ],
)
def test_learned_addresses_keep_tls_and_bypass_no_proxy(endpoint, allowed, learned):
    url = httpx.URL(endpoint)
    membership = Membership([url], Connections(None), lambda _: allowed)
    response = httpcore.Response(200, headers={"Almanac-Cluster": "id", "Almanac-Nodes": "b:7402"})
    membership.observe(url, response, {"Almanac-Discover": "true"})
    assert list(map(str, membership._learned)) == learned

import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from almanac import Almanac, AlmanacError, api
from almanac.testing import _program


def enable_access_control(node):
    """Add the user ada, and return that user's token."""
    call = node.client.call
    ada = api.User(name="ada", grants=["read:default/*", "write:default/*"])
    call(api.Access.CreateUser, api.CreateUserRequest(user=ada, password="correct horse"))
    root, token = (
        call(api.Access.CreateToken, api.CreateTokenRequest(token=api.Token(name=user, user=user))).secret
        for user in ("root", "ada")
    )
    with Almanac(node.endpoint, token=root) as almanac:
        almanac.call(api.Access.Set, api.AccessSetRequest(on=True))
    return token


def test_token_and_password_authenticate(almanac_node, proxy):
    token, proxy.target = enable_access_control(almanac_node), almanac_node.endpoint
    with pytest.raises(AlmanacError, match=r"^unauthenticated"):
        almanac_node.client.put("key", "x")
    with Almanac(proxy.endpoint, token=token + "\n") as almanac:
        almanac.put("key", "x")

    def expire_at_once(_, forward):
        return 200, api.LoginResponse(token=api.LoginResponse.FromString(forward()[1]).token).SerializeToString()

    proxy.script("Login", expire_at_once)
    with Almanac(proxy.endpoint, user="ada", password="correct horse") as almanac, ThreadPoolExecutor(8) as threads:
        assert [entry.text() for entry in threads.map(almanac.get, ["key"] * 8)] == ["x"] * 8
        assert len(proxy.bodies("Login")) == 2

        proxy.script("Put", lambda *_: (401, b'{"reason": "unauthenticated"}'))
        almanac.put("key", "y")
        assert len(proxy.bodies("Login")) == 3

    impostor = Almanac(proxy.endpoint, user="ada", password="wrong")
    with impostor, pytest.raises(AlmanacError, match=r"^unauthenticated"):
        impostor.get("key")


def test_certificates_are_verified_and_reloaded(tmp_path, until):
    for directory in "certs", "other":
        for command in ["ca"], ["user", "root"]:
            subprocess.run([_program(), "cert", *command, "--certs", tmp_path / directory], check=True)
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
    addresses = [f"--{flag}=127.0.0.1:{port}" for flag, port in zip(("http", "listen", "peer"), ports, strict=True)]
    command = [_program(), "start", "--data-dir", tmp_path / "data", "--certs", tmp_path / "certs", *addresses]
    endpoint = f"127.0.0.1:{ports[0]}"

    def write():
        with suppress(AlmanacError), Almanac(endpoint, tls=tmp_path / "certs/root") as almanac:
            return almanac.put("key", "x")

    with subprocess.Popen(command) as node:
        try:
            until(write)
            with Almanac(endpoint, tls=tmp_path / "other/root") as almanac:
                with pytest.raises(AlmanacError, match="certificate verify failed"):
                    almanac.get("key")
                shutil.copytree(tmp_path / "certs/root", tmp_path / "other/root", dirs_exist_ok=True)
                assert almanac.get("key").text() == "x"

                # A watch takes an idle connection for itself, so the next call needs a new one.
                watches = [almanac.watch(prefix="key", from_revision=almanac.get("key").revision) for _ in range(3)]
                (tmp_path / "other/root/tls.key").write_text("-----BEGIN")
                assert all(next(watch) for watch in watches[:2])
                for file in "tls.crt", "tls.key":
                    (tmp_path / "other/root" / file).unlink()
                assert next(watches[2])
                for watch in watches:
                    watch.close()
        finally:
            node.kill()

"""``KVClient.from_env``."""

import os
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.client import Discovery, Fence, LockNotHeld, Put, Unauthenticated, sync
from raftkv.client.api import environment
from raftkv.client.api.environment import client_keywords
from raftkv.client.fences.lock_marker import CommandFence
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours


def keywords(given: dict[str, Any] | None = None, **variables: str) -> dict[str, Any]:
    return client_keywords({f"RAFTKV_{name.upper()}": value for name, value in variables.items()}, given or {})


class KeywordTests(SynchronousTestCase):
    """The keywords for variables."""

    def test_spellings(self) -> None:
        """Addresses are separated by commas or spaces, and need no scheme or port; a CA selects TLS."""
        self.assertEqual(
            keywords(addresses=" a, b:1  [::1]:2,http://c/ unix:/d")["addresses"],
            ["http://a:8080", "http://b:1", "http://[::1]:2", "http://c", "unix:/d"],
        )
        self.assertEqual(keywords(addresses="a", ca="f"), {"addresses": ["https://a:8080"], "ca": "f"})
        self.assertEqual(keywords(addresses="")["addresses"][0], "http://127.0.0.1:8080")

    def test_child_of_the_command(self) -> None:
        """The variables that the command sets for a child give the command's settings."""
        given: dict[str, Any] = {"ca": "/ca", "cert": "/cert", "key": "/key", "token": "rkv_a", "namespace": "shop"}
        found = client_keywords({"RAFTKV_ADDRESSES": "a", **ConnectionSettings(**given).variables()}, {})
        self.assertEqual(found, {"addresses": ["https://a:8080"], **given})

    def test_priorities(self) -> None:
        """Addresses count before a source, and the caller's keywords before the variables that they contradict."""
        self.assertEqual(keywords(discover="dns:a.test"), {"discover": Discovery("dns:a.test")})
        self.assertEqual(keywords(discover="dns:a.test", addresses="b"), {"addresses": ["http://b:8080"]})
        given = {"discover": "dns:a.test", "user": "ann", "password": "secret", "tls": object()}
        self.assertEqual(keywords(given, addresses="b", token="rkv_a", ca="f"), given)

    def test_lock(self) -> None:
        """The lock of the command counts by default. It can be ignored, or required."""
        self.assertEqual(keywords(lock="a=b=7").get("lock"), CommandFence(name="a=b", token=7, marker=""))
        self.assertEqual(keywords({"lock": True}, lock="a=7").get("lock"), Fence(name="a", token=7))
        self.assertIs(keywords({"lock": False}, lock="a")["lock"], False)
        self.assertNotIn("lock", keywords(lock=""))
        self.assertIn("RAFTKV_LOCK", str(self.assertRaises(ValueError, keywords, lock="a")))
        self.assertIn("RAFTKV_LOCK", str(self.assertRaises(ValueError, keywords, {"lock": True})))

    def test_lock_elsewhere(self) -> None:
        """Keywords for another cluster or namespace leave the lock out, unlike other spellings of its own."""
        variables = {"lock": "a=7", "addresses": "a,b", "namespace": "shop"}
        for given in ({"addresses": "http://c:8080"}, {"namespace": "other"}, {"discover": "dns:a.test"}):
            self.assertNotIn("lock", keywords(given, **variables))
        for given in ({"addresses": "http://b:8080/ns/shop"}, {"namespace": "shop"}, {"timeout": 1}):
            self.assertIn("lock", keywords(given, **variables))
        self.assertIn("lock", keywords({"discover": "dns:a.test"}, lock="a=7", discover="dns:a.test"))
        found = keywords({"addresses": iter(["http://a:8080"])}, **variables)
        self.assertEqual(found["addresses"], ["http://a:8080"])

    def test_lock_after_changed_variables(self) -> None:
        """So do variables that the program under the command has changed."""
        for own in ({"RAFTKV_ADDRESSES": "a"}, {"RAFTKV_DISCOVER": "dns:a.test"}):
            inherited = own | environment.lock_variables(Fence(name="job", token=7), own)
            self.assertIn("lock", client_keywords(inherited, {}))
            self.assertNotIn("lock", client_keywords(inherited | {"RAFTKV_ADDRESSES": "b"}, {}))
            self.assertNotIn("lock", client_keywords(inherited | {"RAFTKV_NAMESPACE": "other"}, {}))

    def test_invalid(self) -> None:
        """An invalid address is refused, without its password."""
        with mock.patch.dict(os.environ, {"RAFTKV_ADDRESSES": "ann:secret@a"}, clear=True):
            self.assertNotIn("secret", str(self.assertRaises(ValueError, sync.KVClient.from_env)))

    def test_missing_token_file(self) -> None:
        """The error names the path only if it exists, since it may be a token."""
        for path, text in (("/", "the token file / cannot"), ("rkv_canary", "the token file cannot")):
            with (
                mock.patch.dict(
                    os.environ, {"RAFTKV_TOKEN_FILE": path, "RAFTKV_ADDRESSES": "unix:/no/socket"}, clear=True
                ),
                sync.KVClient.from_env() as client,
            ):
                self.assertIn(text, str(self.assertRaises(Unauthenticated, client.get, "k")))


class ClientTests(FlavouredTestCase):
    """The flavours."""

    def test_token_file(self) -> None:
        """The client uses the addresses and the token of a file, which it reads again after a refusal."""
        path = Path(self.mktemp())
        path.write_text("rkv_old\n")
        addresses = " ".join(address.removeprefix("http://") for address in self.cluster.addresses)
        options = {"reactor": self.driver.reactor} if hasattr(self.driver, "reactor") else {}
        with mock.patch.dict(os.environ, {"RAFTKV_ADDRESSES": addresses, "RAFTKV_TOKEN_FILE": str(path)}, clear=True):
            client = type(self.client).from_env(**options)
        self.addCleanup(self.run_call, client.close)

        def refuse(_: object) -> None:
            path.write_text("rkv_new\n")
            raise Unauthenticated

        self.cluster.before["GET /v1/kv/k"] = refuse
        self.fails(Unauthenticated, lambda: client.get("k"))
        tokens = [seen.request.headers["authorization"] for seen in self.cluster.seen]
        self.assertEqual(tokens, ["Bearer rkv_old", "Bearer rkv_new"])

    def test_under_a_lock(self) -> None:
        """Like those of the command, all writes fail once the lock of ``raftkv lock`` is lost, unless they name one."""
        lock = self.run_call(self.client.lock("job").acquire)
        variables = {"RAFTKV_ADDRESSES": self.cluster.addresses[0], "RAFTKV_LOCK": f"job={lock.token}"}
        options = {"reactor": self.driver.reactor} if hasattr(self.driver, "reactor") else {}
        with mock.patch.dict(os.environ, variables, clear=True):
            client = type(self.client).from_env(**options)
        self.addCleanup(self.run_call, client.close)
        writes = (
            *(lambda: client.set("k", "1"), lambda: client.increment("k"), lambda: client.update("k", lambda _: "3")),
            *(lambda: client.put_many({"k": "4"}), lambda: client.import_lines(['{"key": "k", "value": "5"}'])),
            *(lambda: client.transaction(success=[Put("k", "6")]), lambda: client.delete("k")),
            *(lambda: client.delete_prefix("k"), lambda: client.delete_range(start="k", end="l")),
        )
        for write in writes:
            self.run_call(write)
        self.run_call(lock.release)
        for write in writes:
            self.fails(LockNotHeld, write)
        self.run_call(lock.acquire)
        self.run_call(lambda: client.set("k", "v", lock=lock))


in_all_flavours(globals(), ClientTests)

"""Conditional requests, and what caches may keep, through both servers."""

import itertools
from typing import Any

from raftkv.kvstore import Store, commands
from tests import marks
from tests.unit.web.api_test_case import ApiTestCase

RAW = "Accept: application/octet-stream"


class ConditionTests(ApiTestCase):
    """ETag, If-Match and If-None-Match."""

    def setUp(self) -> None:
        super().setUp()
        self.ask_json("PUT", "/v1/kv/a", body=b"x")
        self.ask_json("PUT", "/v1/kv/a", body=b"y")

    def test_if_none_match_of_a_read(self) -> None:
        """A read of a version that the client already has is 304 without a body."""
        for tags in ('"2"', 'W/"2"', '"1", "2"', "*"):
            answer = self.ask("GET", "/v1/kv/a", f"If-None-Match: {tags}")
            self.assertEqual((answer.status, answer.body, answer.headers[b"ETag"]), (304, b"", b'"2"'))
            self.assertNotIn(b"Content-Length", answer.headers)
        self.assertEqual(self.ask("GET", "/v1/kv/a", 'If-None-Match: "1"').status, 200)
        self.assertEqual(self.ask("GET", "/v1/kv/none", "If-None-Match: *").status, 404)

    def test_if_match_of_a_read(self) -> None:
        """A read that insists on another revision is 412."""
        self.assertEqual(self.ask("GET", "/v1/kv/a", 'If-Match: "2"').status, 200)
        self.assertEqual(self.ask("HEAD", "/v1/kv/a", 'If-Match: "2"').status, 200)
        for tags in ('"1"', 'W/"2"', '"1", "3"', "2"):
            self.assert_refused(self.ask("GET", "/v1/kv/a", f"If-Match: {tags}"), 412, "precondition_failed")

    def test_if_match_of_a_write(self) -> None:
        """A write with If-Match is only applied at that mod revision; otherwise the response has the present one."""
        refused = self.ask("PUT", "/v1/kv/a", 'If-Match: "1"', body=b"z")
        self.assert_refused(refused, 412, "precondition_failed", "2")
        self.assertEqual((refused.json()["mod_revision"], refused.error["outcome"]), (2, "not_applied"))
        self.assertEqual(self.ask_json("PUT", "/v1/kv/a", 'If-Match: "2"', body=b"z")["revision"], 3)
        self.assertEqual(self.ask("DELETE", "/v1/kv/a", 'If-Match: "2"').status, 412)
        self.assertTrue(self.ask_json("DELETE", "/v1/kv/a", 'If-Match: "3"')["deleted"])
        gone = self.ask("DELETE", "/v1/kv/a", 'If-Match: "3"')
        self.assertEqual((gone.status, gone.json()["mod_revision"]), (412, 0))

    def test_existence(self) -> None:
        """If-Match: * needs a key, If-None-Match: * needs none."""
        self.assertEqual(self.ask("PUT", "/v1/kv/b", "If-Match: *", body=b"z").json()["mod_revision"], 0)
        self.assertEqual(self.ask("PUT", "/v1/kv/a", "If-None-Match: *", body=b"z").json()["mod_revision"], 2)
        self.assertEqual(self.ask("PUT", "/v1/kv/a", "If-Match: *", body=b"z").status, 200)
        self.assertEqual(self.ask("PUT", "/v1/kv/b", "If-None-Match: *", body=b"z").status, 200)
        self.assertEqual(self.ask("DELETE", "/v1/kv/b", "If-Match: *").status, 200)

    def test_malformed_conditions(self) -> None:
        """A condition that is malformed is 400, and nothing is written."""
        before = len(self.direct.key_value.commands)
        for value in ("2", "", '"2', '"2" "3"', '"2", 3', '"2", *', 'w/"2"', "*, *"):
            for name in ("If-Match", "If-None-Match"):
                refused = self.ask("PUT", "/v1/kv/a", f"{name}: {value}", body=b"z")
                self.assert_refused(refused, 400, "bad_request", name)
                self.assert_refused(self.ask("DELETE", "/v1/kv/a", f"{name}: {value}"), 400, "bad_request", name)
        self.assertEqual(len(self.direct.key_value.commands), before)

    def test_dates_are_ignored(self) -> None:
        """No resource has a modification date, so that conditions on one are ignored (RFC 9110, 13.1.3 and 13.1.4)."""
        past = "Thu, 01 Jan 1970 00:00:00 GMT"
        self.assertEqual(self.ask("GET", "/v1/kv/a", "If-Modified-Since: Fri, 01 Jan 2100 00:00:00 GMT").status, 200)
        self.assertEqual(self.ask("GET", "/v1/kv/a", f"If-Unmodified-Since: {past}").status, 200)
        self.assertEqual(self.ask("PUT", "/v1/kv/a", f"If-Unmodified-Since: {past}", body=b"z").status, 200)


class RepresentationTests(ApiTestCase):
    """JSON and raw bytes of one key."""

    def setUp(self) -> None:
        super().setUp()
        self.ask_json("PUT", "/v1/kv/a", body=b"x")

    def test_each_has_its_own_tag(self) -> None:
        """JSON has "n" and the raw bytes have "n-raw"; neither is taken for the other."""
        tags = {(): b'"1"', (RAW,): b'"1-raw"'}
        for accept, tag in tags.items():
            self.assertEqual(self.ask("GET", "/v1/kv/a", *accept).headers[b"ETag"], tag)
            for known in (b'"1"', b'"1-raw"'):
                for listed in (known, b"W/" + known, b'"7", ' + known):
                    answer = self.ask("GET", "/v1/kv/a", *accept, f"If-None-Match: {listed.decode()}")
                    self.assertEqual((accept, listed, answer.status), (accept, listed, 304 if known == tag else 200))

    def test_either_names_the_key_in_a_write(self) -> None:
        """A client that read either form may write on the condition that it is still current."""
        for tag in ('"1"', '"1-raw"'):
            self.assertEqual(self.ask("GET", "/v1/kv/a", f"If-Match: {tag}").status, 200)
            self.assertEqual(self.ask("GET", "/v1/kv/a", RAW, f"If-Match: {tag}").status, 200)
            self.assertEqual(self.ask("PUT", "/v1/kv/a", f"If-None-Match: {tag}", body=b"z").status, 412)
        self.assertEqual(self.ask("PUT", "/v1/kv/a", 'If-Match: "1-raw"', body=b"y").status, 200)
        self.assertEqual(self.ask("DELETE", "/v1/kv/a", 'If-Match: "2"').status, 200)

    def test_not_modified_has_the_headers_of_the_whole(self) -> None:
        """A 304 has the fields that update a stored answer (RFC 9110, 15.4.5)."""
        for accept in ((), (RAW,)):
            whole = self.ask("GET", "/v1/kv/a", *accept)
            for method in ("GET", "HEAD"):
                answer = self.ask(method, "/v1/kv/a", *accept, f"If-None-Match: {whole.headers[b'ETag'].decode()}")
                self.assertEqual(answer.status, 304)
                for name in (b"Date", b"ETag", b"Vary", b"Cache-Control"):
                    self.assertEqual(answer.headers[name], whole.headers[name])


class ConditionalWriteTests(ApiTestCase):
    """Lists of tags on writes, which are one atomic decision of the state machine."""

    TAGS = ('"1"', '"2"', '"3-raw"', 'W/"3"', '"other"', '"03"', '"0"', '"99999999999999999999"', '","')

    def wanted(self, revision: int, match: str | None, none_match: str | None) -> bool:
        """Return whether a write may happen, by the letter of RFC 9110, 13.1.1 and 13.1.2.

        :param revision: of the key, 0 if there is none.
        """
        current = {f'"{revision}"', f'"{revision}-raw"'} if revision else set()
        holds = True
        if match is not None:
            holds = bool(current) if match == "*" else bool(current.intersection(match.split(", ")))
        if none_match is not None:
            listed = {tag.removeprefix("W/") for tag in none_match.split(", ")}
            holds = holds and not (current if none_match == "*" else current & listed)
        return holds

    def headers(self, match: str | None, none_match: str | None) -> list[str]:
        """Return the lines of two conditions."""
        named = (("If-Match", match), ("If-None-Match", none_match))
        return [f"{name}: {value}" for name, value in named if value is not None]

    @marks.long
    def test_every_combination(self) -> None:
        """Each write happens exactly if RFC 9110 says so; else it is 412 with the present revision."""
        lists = ["*", *self.TAGS, *(", ".join(pair) for pair in itertools.combinations(self.TAGS[:5], 2))]
        cases: list[tuple[str | None, str | None]] = [(tags, None) for tags in lists]
        cases += [(None, tags) for tags in lists]
        cases += [('"1", "3"', 'W/"3"'), ('"2", "3"', '"2"'), ("*", '"1", "2"'), ("*", "*"), ('"3"', "*")]
        for exists, (match, none_match) in itertools.product((True, False), cases):
            for method in ("PUT", "DELETE"):
                self.each(lambda server: setattr(server.key_value, "store", Store()))
                for number in range(3 if exists else 0):
                    self.ask_json("PUT", "/v1/kv/a", body=b"%d" % number)
                case = (method, exists, match, none_match)
                answer = self.ask(method, "/v1/kv/a", *self.headers(match, none_match), body=b"new")
                if self.wanted(3 if exists else 0, match, none_match):
                    done: dict[str, Any] = {"key": "a", "revision": 4 if exists else 1}
                    if method == "DELETE":
                        done = {"key": "a", "deleted": exists, "revision": 4 if exists else 0}
                    self.assertEqual((case, answer.status, answer.json()), (case, 200, done))
                else:
                    self.assertEqual((case, answer.status), (case, 412), answer.body)
                    self.assertEqual((case, answer.json()["mod_revision"]), (case, 3 if exists else 0))
                    self.assertEqual(self.direct.key_value.revision(), 3 if exists else 0)

    def test_longest_key(self) -> None:
        """The longest key can have a list too, and one that it is the beginning of is not taken for it."""
        longest = "k" * self.limits.max_key_bytes
        for key in (longest, "kk", "k"):
            refused = self.ask("PUT", f"/v1/kv/{key}", 'If-Match: "8", "9"', body=b"x")
            self.assertEqual((refused.status, refused.json()["mod_revision"]), (412, 0))
            self.assertEqual(self.ask("PUT", f"/v1/kv/{key}", 'If-None-Match: "8", "9"', body=b"x").status, 200)

    def test_one_command(self) -> None:
        """The decision is one command, which has the value once, or not at all if no tag can match."""
        self.ask("PUT", "/v1/kv/a", 'If-Match: "1", "2", "3"', body=b"value")
        self.ask("PUT", "/v1/kv/a", 'If-Match: W/"1"', body=b"value")
        first, second = self.direct.key_value.commands
        self.assertEqual((first[0], str(first).count("value"), str(second).count("value")), (commands.TXN, 1, 0))

    def test_exactly_once(self) -> None:
        """A repeat gets the answer of the first attempt, whether the condition held then or not."""
        self.ask_json("PUT", "/v1/kv/a", body=b"x")
        for sequence, tags, status in ((1, '"1", "9"', 200), (2, '"1", "9"', 412)):
            headers = ("X-Client-Id: c", f"X-Request-Seq: {sequence}", f"If-Match: {tags}")
            first = self.ask("PUT", "/v1/kv/a", *headers, body=b"y")
            self.assertEqual(first.status, status)
            self.assertEqual(self.ask("PUT", "/v1/kv/a", *headers, body=b"y"), first)
        self.assertEqual(self.direct.key_value.revision(), 2)

    def test_with_a_lock_and_a_lease(self) -> None:
        """A list can be combined with a lock and a lease, and with a time to live only if at most one tag is left."""
        lease = self.ask_json("POST", "/v1/leases", body=b'{"ttl": 60}')["lease"]
        token = self.ask_json("POST", "/v1/locks/l")["token"]
        either = 'If-None-Match: "1", "2"'
        written = self.ask("PUT", f"/v1/kv/a?lease={lease}", f"X-Lock: l={token}", either, body=b"x")
        self.assertEqual(written.status, 200)
        self.assertEqual(self.ask_json("GET", "/v1/kv/a")["lease"], lease)
        refused = self.ask("PUT", "/v1/kv/a", f"X-Lock: l={token + 1}", either, body=b"x")
        self.assert_refused(refused, 412, "lock_not_held")
        self.assert_refused(self.ask("PUT", "/v1/kv/a?ttl=5", either, body=b"x"), 400, "bad_request", "ttl")
        self.assertEqual(self.ask("PUT", "/v1/kv/a?ttl=5", 'If-Match: W/"1"', body=b"x").status, 412)
        self.assertEqual(self.ask("PUT", "/v1/kv/a?ttl=5", "If-Match: *", body=b"x").status, 200)

    def test_too_many_tags(self) -> None:
        """A list is bounded as the conditions of a transaction are."""
        self.configure(max_transaction_operations=3)
        tags = ", ".join(f'"{number}"' for number in range(1, 5))
        refused = self.ask("PUT", "/v1/kv/a", f"If-Match: {tags}", body=b"x")
        self.assert_refused(refused, 400, "bad_request", "limits.maxTransactionOperations")


@marks.long
class CacheControlTests(ApiTestCase):
    """The headers for caches between client and node."""

    def test_every_answer_says_so(self) -> None:
        """Caches may store keys and snapshots if they revalidate them, and nothing else, errors included."""
        self.ask_json("PUT", "/v1/kv/a", body=b"x")
        targets = {
            "/v1/kv/a": b"no-cache",
            "/v1/kv/a?consistency=stale": b"no-cache",
            "/v1/snapshots/latest": b"no-cache",
        } | dict.fromkeys(
            (
                "/get?key=a",
                "/get?key=none",
                "/get",
                "/v1/kv/none",
                "/v1/kv?prefix=a",
                "/v1/kv?revision=99",
                "/v1/locks",
                "/v1/locks/l",
                "/v1/leases",
                "/v1/leases/7",
                "/v1/elections/e",
                "/v1/status",
                "/v1/cluster",
                "/v1/cluster/members",
                "/v1/snapshots",
                "/health/live",
                "/health/ready",
                "/metrics",
                "/nowhere",
            ),
            b"no-store",
        )
        for ready in (True, False):
            self.each(lambda server, ready=ready: setattr(server.node, "ready", (ready, "no leader")))  # type: ignore[misc]
            for target, wanted in targets.items():
                for method in ("GET", "HEAD"):
                    answer = self.ask(method, target)
                    self.assertEqual((target, answer.headers.get(b"Cache-Control")), (target, wanted))

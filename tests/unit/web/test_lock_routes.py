"""Locks, elections, and writes that depend on a lock, through both servers."""

import json
from typing import Any

from raftkv import errors
from raftkv.kvstore import commands
from tests.unit.web.api_test_case import ApiServer, Response, parse_responses, request
from tests.unit.web.tenure_test_case import TenureTestCase


class LockTestCase(TenureTestCase):
    """Locks, some of them held."""

    def take(self, name: str = "l", body: str = "{}", *headers: str) -> Any:
        """Take a lock that is free."""
        response = self.post(f"/v1/locks/{name}", body, *headers)
        self.assertEqual(response.status, 200, response.body)
        return response.json()

    def wait(self, target: str = "/v1/locks/l", body: str = '{"wait":60}', *headers: str) -> list[ApiServer]:
        """Send requests on separate connections, which stay open; none may be answered yet."""
        self.each(ApiServer.hang_up)
        self.each(ApiServer.connect)
        self.assertEqual(self.send(request("POST", target, *headers, body=body.encode())), b"")
        return self.servers

    def answered(self) -> Response:
        """Return the responses on the waiting connections."""
        (response,) = parse_responses(self.received())
        return response

    def behind(self, act: Any) -> None:
        """Do something in the stores while the connections stay open."""
        self.each(lambda server: act(server.key_value))


class LockTests(LockTestCase):
    """``/v1/locks/{name}``."""

    def test_take_and_free(self) -> None:
        """A free lock is had at once, its token is a revision, and each holder's is larger (B62)."""
        self.assertEqual(self.take(), {"name": "l", "token": 1, "lease": 1})
        self.assertEqual(self.ask_json("DELETE", "/v1/locks/l?token=1"), {"name": "l", "released": True, "revision": 1})
        self.ask_json("PUT", "/v1/kv/a", body=b"")
        self.assertEqual(self.take()["token"], 3)

    def test_held(self) -> None:
        """A held lock is 409 at once if the client does not wait, with the holder's token."""
        self.take()
        for body in ("{}", '{"wait":0}', ""):
            refused = self.post("/v1/locks/l", body)
            self.assert_refused(refused, 409, "lock_held", "'l'")
            self.assertEqual((refused.json()["holder"], refused.error["outcome"]), (1, "not_applied"))

    def test_loser(self) -> None:
        """The token in a refusal neither writes under the lock nor releases it, and does not mean a free lock."""
        self.take()
        token = self.post("/v1/locks/l", "{}").json()["token"]
        self.assertEqual(self.ask("PUT", "/v1/kv/a", f"X-Lock: l={token}", body=b"").status, 400)
        self.assertEqual(self.ask("DELETE", f"/v1/locks/l?token={token}").status, 400)
        self.assertEqual(token, -1)

    def test_release_of_any_holder(self) -> None:
        """A release needs either a token or force."""
        self.post("/v1/elections/e", "{}")
        for path in ("/v1/locks/elections/e", "/v1/elections/e"):
            for query in ("", "?force=false", "?force=true&token=1"):
                self.assert_refused(self.ask("DELETE", path + query), 400, "bad_request", "force=true")
        self.assertTrue(self.ask_json("DELETE", "/v1/elections/e?force=true")["released"])

    def test_get(self) -> None:
        """The holder, the duration and the number of waiters are reported."""
        free = {"name": "l", "token": None, "lease": None, "remaining": None, "held": None, "waiting": 0}
        self.assertEqual(self.ask_json("GET", "/v1/locks/l"), free)
        self.take(body='{"ttl":20}')
        self.behind(lambda store: store.apply(commands.lock(b"l", ttl_ms=5000, wait_ms=9000)))
        self.pass_time(5)
        held = {"name": "l", "token": 1, "lease": 1, "remaining": 15, "held": 5, "waiting": 1, "waiters": [None]}
        self.assertEqual(self.ask_json("GET", "/v1/locks/l?consistency=stale"), held)
        self.assertEqual(self.ask_json("GET", "/v1/locks"), {"locks": [held], "continue": None})

    def test_time(self) -> None:
        """A lock is free after its lease has expired, which can be renewed; by default after 10 seconds."""
        self.take()
        self.pass_time(9)
        self.post("/v1/leases/1/keepalive")
        self.pass_time(9)
        self.assertEqual(self.post("/v1/locks/l").status, 409)
        self.pass_time(1)
        self.assertEqual(self.ask_json("GET", "/v1/locks/l")["token"], None)
        self.take()

    def test_due_but_not_ended(self) -> None:
        """An expired holder holds nothing, even before its expiry is committed (B62)."""
        self.take()
        self.each(lambda server: setattr(server.key_value, "now_ms", 10_000))
        self.ask_json("PUT", "/v1/kv/a", body=b"")
        self.assertEqual(self.ask_json("GET", "/v1/locks/l")["token"], None)
        self.assertEqual(self.take()["token"], 3)

    def test_with_a_lease(self) -> None:
        """An existing lease can hold the lock; a repeated request gets the same token."""
        lease = self.grant()
        first = self.take(body=f'{{"lease":{lease}}}')
        self.assertEqual((first["lease"], self.take(body=f'{{"lease":{lease}}}')), (lease, first))
        self.assert_refused(self.post("/v1/locks/m", '{"lease":99}'), 404, "lease_not_found", "99")

    def test_free(self) -> None:
        """A release needs the holder's token; without a token, it releases the lock of any holder."""
        self.take()
        refused = self.ask("DELETE", "/v1/locks/l?token=9")
        self.assert_refused(refused, 412, "lock_not_held")
        self.assertEqual(refused.json()["token"], 1)
        self.assertTrue(self.ask_json("DELETE", "/v1/locks/l?force=true")["released"])
        self.assertFalse(self.ask_json("DELETE", "/v1/locks/l?force=true")["released"])
        refused = self.ask("DELETE", "/v1/locks/l?token=1")
        self.assert_refused(refused, 412, "lock_not_held", "it is free")
        self.assertEqual(refused.json()["token"], 0)

    def test_names(self) -> None:
        """The name is the rest of the path, decoded once, as for keys."""
        for name, text in (("a/b", "a/b"), ("a%2Fc", "a/c"), ("%C3%A9", "é"), ("x%20y", "x y"), ("a//b", "a//b")):
            self.assertEqual(self.take(name)["name"], text)
            self.assertIsNotNone(self.ask_json("GET", f"/v1/locks/{name}")["token"])
        names = [lock["name"] for lock in self.ask_json("GET", "/v1/locks")["locks"]]
        self.assertEqual(names, ["a//b", "a/b", "a/c", "x y", "é"])

    def test_list_in_pages(self) -> None:
        """All locks that are held, in the order of their names."""
        for name in "dbac":
            self.take(name)
        first = self.ask_json("GET", "/v1/locks?limit=3")
        rest = self.ask_json("GET", f"/v1/locks?limit=3&continue={first['continue']}")
        self.assertEqual([lock["name"] for page in (first, rest) for lock in page["locks"]], ["a", "b", "c", "d"])
        self.assertIsNone(rest["continue"])

    def test_bad(self) -> None:
        """A refusal names the mistake, and the queue stays the same."""
        for body, word in (
            ('{"wait":-1}', "wait"),
            ('{"wait":3601}', "wait"),
            ('{"wait":true}', "wait"),
            ('{"wait":"1"}', "wait"),
            ('{"wait":1e308}', "wait"),
            ('{"ttl":5,"lease":1}', "lease"),
            ('{"lease":0}', "lease"),
            ('{"lease":-3}', "lease"),
            ('{"lease":9223372036854775808}', "lease"),
            ('{"token":1}', "token"),
            ('{"value":"x"}', "value"),
        ):
            self.assert_refused(self.post("/v1/locks/l", body), 400, "bad_request", word)
        for target, word in (
            ("/v1/locks/", "name"),
            ("/v1/locks/%ff", "name"),
            ("/v1/locks/l?token=0", "token"),
            ("/v1/locks/l?token=-1", "token"),
            ("/v1/locks/l?token=1&token=1", "token"),
            ("/v1/locks/l?lease=1", "lease"),
        ):
            self.assert_refused(self.ask("DELETE", target), 400, "bad_request", word)
        self.assert_refused(self.post("/v1/locks/" + "x" * 4097), 413, "too_large", "name")
        self.assertEqual(self.ask("POST", "/v1/locks/l", "Content-Type: text/xml", body=b"{}").status, 415)
        self.assertEqual(self.direct.key_value.commands, [])


class WaitTests(LockTestCase):
    """Waiting for a lock."""

    def setUp(self) -> None:
        super().setUp()
        self.take()

    def test_in_turn(self) -> None:
        """Waiters get the lock in the order of their requests, as soon as it is free (B62)."""
        self.wait()
        self.behind(lambda store: store.apply(commands.lock(b"l", ttl_ms=5000, wait_ms=60_000)))
        self.behind(lambda store: store.apply(commands.unlock(b"l", token=1)))
        self.assertEqual(self.answered().json(), {"name": "l", "token": 2, "lease": 2})

    def test_until_the_lease_ends(self) -> None:
        """A holder that does not return loses the lock to the next waiter, which gets a larger token."""
        self.wait()
        self.pass_time(10)
        answer = self.answered().json()
        self.assertEqual(answer["token"], 2)
        self.assertEqual(self.ask_json("GET", "/v1/locks/l")["remaining"], 10)

    def test_in_vain(self) -> None:
        """A client whose wait has ended gets 409 with the holder's token, and loses its place."""
        self.wait(body='{"wait":2}')
        self.pass_time(1.5)
        self.assertEqual(self.received(), b"")
        self.pass_time(0.5)
        refused = self.answered()
        self.assert_refused(refused, 409, "lock_held")
        self.assertEqual(refused.json()["holder"], 1)
        self.assertEqual(self.ask_json("GET", "/v1/locks/l")["waiting"], 0)

    def test_client_that_leaves(self) -> None:
        """A client that closes its connection gives up its place to the next one in the queue."""
        self.wait()
        self.each(ApiServer.hang_up)
        self.assertEqual(self.ask_json("GET", "/v1/locks/l")["waiting"], 0)
        self.assertEqual(self.ask_json("GET", "/v1/locks/l")["token"], 1)

    def test_client_that_leaves_too_early(self) -> None:
        """The same holds if the lock is granted after the disconnection: no client would know the token."""
        for name in ("l", "free"):
            self.each(lambda server: setattr(server.key_value, "holds", True))
            self.wait(f"/v1/locks/{name}")
            self.each(ApiServer.hang_up)
            self.each(lambda server: server.key_value.let_through())
            self.each(lambda server: server.key_value.let_through())
            self.each(lambda server: setattr(server.key_value, "holds", False))
        self.assertEqual(self.ask_json("GET", "/v1/locks/l")["waiting"], 0)
        self.assertIsNone(self.ask_json("GET", "/v1/locks/free")["token"])

    def test_client_that_leaves_and_may_come_back(self) -> None:
        """In a session the lock is kept: a retry of the request gets the token (B63)."""
        headers = ("X-Client-Id: c", "X-Request-Seq: 1")
        self.each(lambda server: setattr(server.key_value, "holds", True))
        self.wait("/v1/locks/free", '{"wait":60}', *headers)
        self.each(ApiServer.hang_up)
        self.each(lambda server: server.key_value.let_through())
        self.each(lambda server: setattr(server.key_value, "holds", False))
        self.assertEqual(self.take("free", '{"wait":60}', *headers)["token"], 2)

    def test_repeat_waits_on(self) -> None:
        """A repeat of a request that waits has the same place (B63)."""
        headers = ("X-Client-Id: c", "X-Request-Seq: 1")
        self.behind(
            lambda store: store.apply(commands.in_session(b"c", 1, commands.lock(b"l", ttl_ms=10_000, wait_ms=60_000)))
        )
        self.wait("/v1/locks/l", '{"wait":60}', *headers)
        self.assertEqual(self.direct.key_value.store.ticket_count, 2)
        self.behind(lambda store: store.apply(commands.unlock(b"l")))
        self.assertEqual(self.answered().json()["lease"], 2)

    def test_repeat_of_a_wait_that_has_ended(self) -> None:
        """A repeat that comes when the place is gone is 409, not left waiting."""
        headers = ("X-Client-Id: c", "X-Request-Seq: 1")
        self.wait("/v1/locks/l", '{"wait":2}', *headers)
        self.pass_time(2)
        self.assert_refused(self.answered(), 409, "lock_held")
        self.assert_refused(self.post("/v1/locks/l", '{"wait":2}', *headers), 409, "lock_held")
        self.ask_json("DELETE", "/v1/locks/l?force=true")
        refused = self.post("/v1/locks/l", '{"wait":2}', *headers)
        self.assert_refused(refused, 409, "lock_held", "ended", "the lock is free")
        self.assertEqual(refused.json()["token"], 0)

    def test_lease_that_ends_while_waiting(self) -> None:
        """The lease that was to hold the lock ends first: 404, and the place is gone."""
        lease = self.grant("5")
        self.wait(body=f'{{"wait":60,"lease":{lease}}}')
        self.pass_time(5)
        self.assert_refused(self.answered(), 404, "lease_not_found", str(lease))

    def test_lock_that_was_lost_again(self) -> None:
        """A lock that this node takes for theirs, but that is lost by now, is not theirs (B62)."""
        self.wait()
        self.each(lambda server: setattr(server.key_value, "holds", True))
        self.behind(lambda store: store.apply(commands.unlock(b"l")))
        self.assertEqual(self.received(), b"")  # the leader is asked first
        self.behind(lambda store: store.apply(commands.revoke(2)))
        self.each(lambda server: server.key_value.let_through())
        self.assert_refused(self.answered(), 409, "lock_held")

    def test_no_leader_to_confirm(self) -> None:
        """The wait continues while the lock cannot be confirmed."""
        self.wait()
        self.each(lambda server: setattr(server.key_value, "refusal", errors.NoLeader()))
        self.behind(lambda store: store.apply(commands.unlock(b"l")))
        self.each(lambda server: server.key_value.lock_waiters.tick())
        self.assertEqual(self.received(), b"")
        self.each(lambda server: setattr(server.key_value, "refusal", None))
        self.each(lambda server: server.key_value.lock_waiters.tick())
        self.assertEqual(self.answered().json()["token"], 2)

    def test_time_that_stands_still(self) -> None:
        """Without a leader, the cluster's time stands still: the node's own clock ends a wait, some seconds later."""
        self.wait(body='{"wait":2}')
        self.each(lambda server: setattr(server.key_value, "now_seconds", 6.9))
        self.each(lambda server: server.key_value.lock_waiters.tick())
        self.assertEqual(self.received(), b"")
        self.each(lambda server: setattr(server.key_value, "now_seconds", 7.0))
        self.each(lambda server: setattr(server.key_value, "refusal", errors.NoLeader()))
        self.each(lambda server: server.key_value.lock_waiters.tick())
        refused = self.answered()
        self.assert_refused(refused, 504, "timeout", "2 seconds")
        self.assertEqual(refused.error["outcome"], "unknown")

    def test_stopping(self) -> None:
        """A node that stops ends all waits: the place is given up, or kept for a client that can retry."""
        self.wait()
        self.each(lambda server: server.key_value.lock_waiters.refuse())
        refused = self.answered()
        self.assert_refused(refused, 503, "no_leader", "shutting down")
        self.assertEqual(refused.error["outcome"], "not_applied")
        self.assertEqual(self.direct.key_value.store.ticket_count, 1)

    def test_stopping_with_a_session(self) -> None:
        """In a session the place is kept."""
        self.wait("/v1/locks/l", '{"wait":60}', "X-Client-Id: c", "X-Request-Seq: 1")
        self.each(lambda server: server.key_value.lock_waiters.refuse())
        refused = self.answered()
        self.assert_refused(refused, 503, "unavailable", "kept")
        self.assertEqual(refused.error["outcome"], "unknown")
        self.assertEqual(self.direct.key_value.store.ticket_count, 2)
        self.assert_refused(self.post("/v1/locks/m"), 503, "no_leader")

    def test_many_on_one_connection(self) -> None:
        """Pipelined requests after one that waits are served after its response."""
        self.wait()
        self.assertEqual(self.send(request("GET", "/v1/locks/l")), b"")
        self.behind(lambda store: store.apply(commands.unlock(b"l")))
        self.each(lambda server: server.clock.advance(0))
        answers = parse_responses(self.received())
        self.assertEqual([answer.json()["token"] for answer in answers], [2, 2])

    def test_too_many(self) -> None:
        """Past the limit of those who wait it is 429."""
        error = errors.Overloaded("there is no room (limits.maxLockWaiters)")
        self.each(lambda server: setattr(server.key_value, "refusal", error))
        self.assert_refused(self.post("/v1/locks/l"), 429, "overloaded", "limits.maxLockWaiters")


class FenceTests(LockTestCase):
    """``X-Lock``."""

    def setUp(self) -> None:
        super().setUp()
        self.token = self.take("a/b")["token"]

    def writes(self, fence: str) -> list[Response]:
        """Send a write of each kind."""
        header = f"X-Lock: {fence}"
        return [
            self.post("/set", '{"key":"k","value":"1"}', header),
            self.ask("PUT", "/v1/kv/k?ttl=5", header, body=b"1"),
            self.post("/v1/increment", '{"key":"k"}', header),
            self.post("/v1/txn", '{"success":[{"op":"put","key":"t","value":""}]}', header),
            self.post("/v1/leases", '{"ttl":5}', header),
            self.post("/v1/locks/other", '{"ttl":5}', header),
            self.ask("DELETE", "/v1/locks/other?force=true", header),
            self.ask("DELETE", "/v1/kv/k", header),
            self.ask("DELETE", "/delete?key=k", header),
            self.ask("DELETE", "/v1/kv?all_keys=true", header),
            self.post("/v1/compact", '{"revision":1}', header),
        ]

    def test_with_the_lock(self) -> None:
        """The holder of the lock can write."""
        self.assertEqual({response.status for response in self.writes(f"a%2Fb={self.token}")}, {200})
        self.assertEqual(self.ask("PUT", "/v1/kv/k", f"X-Lock: a/b={self.token}", body=b"").status, 200)

    def test_without(self) -> None:
        """Any write with another token is 412, and changes nothing (B62)."""
        digest = self.direct.key_value.store.digest()
        for fence, token in ((f"a/b={self.token + 1}", 1), (f"other={self.token}", 0)):
            for response in self.writes(fence):
                self.assert_refused(response, 412, "lock_not_held")
                self.assertEqual((response.json()["token"], response.error["outcome"]), (token, "not_applied"))
        self.assertEqual(self.direct.key_value.store.digest(), digest)

    def test_holder_that_was_paused(self) -> None:
        """A holder that comes back when its lease has ended writes nothing, although it believes to (B62)."""
        self.pass_time(10)
        refused = self.ask("PUT", "/v1/kv/k", f"X-Lock: a/b={self.token}", body=b"late")
        self.assert_refused(refused, 412, "lock_not_held")
        newer = self.take("a/b")["token"]
        refused = self.ask("PUT", "/v1/kv/k", f"X-Lock: a/b={self.token}", body=b"late")
        self.assertEqual(refused.json()["token"], newer)

    def test_in_a_session(self) -> None:
        """A retry gets the first response, even if the holder of the lock has changed since (B63)."""
        headers = (f"X-Lock: a/b={self.token}", "X-Client-Id: c", "X-Request-Seq: 1")
        first = self.ask_json("PUT", "/v1/kv/k", *headers, body=b"x")
        self.ask_json("DELETE", f"/v1/locks/a/b?token={self.token}")
        self.assertEqual(self.ask_json("PUT", "/v1/kv/k", *headers, body=b"x"), first)
        refused = self.ask("PUT", "/v1/kv/k", "X-Client-Id: c", "X-Request-Seq: 1", body=b"x")
        self.assert_refused(refused, 409, "sequence_reused")

    def test_wait_for_another_lock(self) -> None:
        """A lock may be waited for that is asked for with another one; the answer names the right one of the two."""
        self.take("l")
        self.assert_refused(self.post("/v1/locks/l", "{}", f"X-Lock: a/b={self.token}"), 409, "lock_held", "'l'")
        self.wait("/v1/locks/l", '{"wait":60}', f"X-Lock: a/b={self.token}")
        self.behind(lambda store: store.apply(commands.unlock(b"l")))
        self.assertEqual(self.answered().status, 200)

    def test_malformed(self) -> None:
        """It is named, and nothing is proposed."""
        before = len(self.direct.key_value.commands)
        for wrong in (
            "",
            "a",
            "a=",
            "=1",
            "a=x",
            "a=-1",
            "a=0",
            "a=1, b=2",
            "a b=1",
            "%zz=1",
            "%ff=1",
            "a=9" + "9" * 18,
        ):
            refused = self.ask("PUT", "/v1/kv/k", f"X-Lock: {wrong}", body=b"")
            self.assert_refused(refused, 400, "bad_request", "X-Lock")
        refused = self.ask("PUT", "/v1/kv/k", "X-Lock: a=1", "X-Lock: b=1", body=b"")
        self.assert_refused(refused, 400, "bad_request", "X-Lock")
        refused = self.ask("PUT", "/v1/kv/k", f"X-Lock: {'x' * 4097}=1", body=b"")
        self.assert_refused(refused, 413, "too_large", "X-Lock")
        refused = self.ask("PUT", "/v1/elections/e?token=1", "X-Lock: a=1", body=b'{"value":""}')
        self.assert_refused(refused, 400, "bad_request", "X-Lock")
        self.assertEqual(len(self.direct.key_value.commands), before)

    def test_what_cannot_depend_on_one(self) -> None:
        """A change of the members refuses it: it would be made without."""
        for method, target in (
            ("POST", "/v1/cluster/members"),
            ("DELETE", "/v1/cluster/members/n1"),
            ("POST", "/v1/cluster/members/n1/promote"),
            ("POST", "/v1/cluster/transfer-leadership"),
        ):
            refused = self.ask(method, target, f"X-Lock: a/b={self.token}", body=b"{}")
            self.assert_refused(refused, 400, "bad_request", "X-Lock")
        self.assertEqual(self.direct.node.requests, [])


class ElectionTests(LockTestCase):
    """``/v1/elections/{name}``."""

    def campaign(self, value: str = "n1", *headers: str, **more: Any) -> Response:
        """Ask to be elected."""
        return self.post("/v1/elections/e", json.dumps({"value": value, **more}), *headers)

    def test_elected(self) -> None:
        """The first one is elected at once; its value is shown, by a key that goes with the lock."""
        self.assertEqual(self.campaign().json(), {"name": "e", "token": 1, "lease": 1})
        leader = {"value": "n1", "token": 1, "lease": 1, "remaining": 10, "held": 0}
        self.assertEqual(self.ask_json("GET", "/v1/elections/e"), {"name": "e", "leader": leader, "candidates": 0})
        record = self.ask_json("GET", "/get?key=elections/e")
        self.assertEqual((record["value"], record["create_revision"], record["lease"]), ("n1", 1, 1))
        self.assertEqual(self.ask_json("GET", "/v1/locks/elections/e")["token"], 1)

    def test_nobody(self) -> None:
        """Without a campaign there is no leader."""
        self.assertEqual(self.ask_json("GET", "/v1/elections/e"), {"name": "e", "leader": None, "candidates": 0})

    def test_second_candidate(self) -> None:
        """Other candidates get the leader's token, or wait until they are elected."""
        self.campaign()
        refused = self.campaign("n2")
        self.assert_refused(refused, 409, "lock_held")
        self.assertEqual(refused.json()["holder"], 1)
        self.wait("/v1/elections/e", '{"value":"n2","wait":60}')
        self.behind(lambda store: self.assertEqual(store.store.lock(b"elections/e").waiting, 1))
        self.behind(lambda store: store.apply(commands.unlock(b"elections/e", token=1)))
        elected = self.answered().json()
        self.assertGreater(elected["token"], 1)
        answer = self.ask_json("GET", "/v1/elections/e")
        self.assertEqual((answer["leader"]["value"], answer["leader"]["token"]), ("n2", elected["token"]))

    def test_resign(self) -> None:
        """After a resignation, the leader's value is deleted."""
        self.campaign()
        self.assert_refused(self.ask("DELETE", "/v1/elections/e?token=9"), 412, "lock_not_held")
        answer = self.ask_json("DELETE", "/v1/elections/e?token=1")
        self.assertEqual((answer["name"], answer["released"]), ("e", True))
        self.assertFalse(self.exists("elections/e"))

    def test_proclaim(self) -> None:
        """The leader may proclaim another value, which also ends with the lock."""
        self.campaign()
        proclaimed = self.ask_json("PUT", "/v1/elections/e?token=1", body=b'{"value":"n1:8080"}')
        self.assertEqual(proclaimed, {"name": "e", "revision": 2})
        self.assertEqual(self.ask_json("GET", "/v1/elections/e")["leader"]["value"], "n1:8080")
        self.pass_time(10)
        self.assertFalse(self.exists("elections/e"))
        refused = self.ask("PUT", "/v1/elections/e?token=1", body=b'{"value":"x"}')
        self.assert_refused(refused, 412, "lock_not_held")

    def test_proclaim_once(self) -> None:
        """A repeat gets the first answer, also when another one leads by then (B63)."""
        self.campaign()
        headers = ("X-Client-Id: c", "X-Request-Seq: 1")
        first = self.ask_json("PUT", "/v1/elections/e?token=1", *headers, body=b'{"value":"x"}')
        self.ask_json("DELETE", "/v1/elections/e?force=true")
        self.assertEqual(self.ask_json("PUT", "/v1/elections/e?token=1", *headers, body=b'{"value":"x"}'), first)

    def test_key_that_somebody_changed(self) -> None:
        """A value that was not put there by the one elected is not shown as theirs, and not brought back."""
        self.campaign()
        self.ask_json("DELETE", "/v1/kv/elections/e")
        self.assertEqual(self.ask_json("GET", "/v1/elections/e")["leader"]["value"], None)
        refused = self.ask("PUT", "/v1/elections/e?token=1", body=b'{"value":"x"}')
        self.assert_refused(refused, 412, "precondition_failed")

    def test_values(self) -> None:
        """Any bytes, or nothing."""
        self.post("/v1/elections/a", '{"value_base64":"/w=="}')
        self.assertEqual(self.ask_json("GET", "/v1/elections/a")["leader"]["value_base64"], "/w==")
        self.post("/v1/elections/b", "")
        self.assertEqual(self.ask_json("GET", "/v1/elections/b")["leader"]["value"], "")

    def test_bad(self) -> None:
        """A refusal names the mistake."""
        for body, word in (
            ('{"value":1}', "value"),
            ('{"value":"","value_base64":""}', "value"),
            ('{"value":"","wait":-1}', "wait"),
            ('{"value":"","ttl":5,"lease":1}', "lease"),
            ('{"candidate":""}', "candidate"),
        ):
            self.assert_refused(self.post("/v1/elections/e", body), 400, "bad_request", word)
        for target, body, word in (
            ("/v1/elections/e", b'{"value":""}', "token"),
            ("/v1/elections/e?token=x", b'{"value":""}', "token"),
            ("/v1/elections/e?token=1", b"{}", "value"),
            ("/v1/elections/e?token=1", b'{"value":"","ttl":1}', "ttl"),
        ):
            self.assert_refused(self.ask("PUT", target, body=body), 400, "bad_request", word)
        self.assert_refused(self.post("/v1/elections/"), 400, "bad_request", "name")
        self.assert_refused(self.post("/v1/elections/" + "x" * 4087), 413, "too_large", "name")
        self.assertEqual(self.direct.key_value.commands, [])

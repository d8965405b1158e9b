"""The route ``POST /v1/calls``, whose calls behave like requests of their own."""

import json
from base64 import b64decode, b64encode

from hypothesis import given
from hypothesis import strategies as st

from raftkv.common.shared_calls import MAX_CALLS
from raftkv.web.call_routes import CALL_HEADERS, MAX_READ_BYTES, MAX_REQUEST_BYTES
from tests import marks
from tests.support.property_tests import seeded
from tests.support.reference_cycles import forget_garbage, freeze, frozen_cycles
from tests.unit.web.api_test_case import ApiServer, ApiTestCase, request

PUT = {"request": "PUT /v1/kv/a", "body": "1"}
GET = {"request": "GET /v1/kv/a"}


def _optional(fields):
    return st.fixed_dictionaries({}, optional={name: st.sampled_from(values) for name, values in fields.items()})


_HEADERS = {
    "Accept": ["application/json", "application/octet-stream"],
    "Content-Type": ["application/json", "text/plain"],
    "If-Match": ["*", '"1"', '"1", "2"', "1"],
    "If-None-Match": ["*", "?"],
    "X-Lock": ["job=1", "job"],
}
_SESSIONS = [{}, {"X-Client-Id": "c"}, *({"X-Client-Id": "c", "X-Request-Seq": each} for each in ("1", "2", "x"))]
_KEYS = ["a", "b", "a%2Fb", "%FE", "%FF", "%", "k" * 5000]
_LINES = [f"{method} /v1/kv/{key}" for method in ("GET", "PUT", "DELETE") for key in _KEYS]
_LINES += ["PUT /v1/kv/a?ttl=5", "PUT /v1/kv/a?lease=7", "PUT /v1/kv/a?x=1", *5 * ["POST /v1/increment"]]
_BODIES = [b"", b"1", b"\xff\0", b'{"key": "a", "by": 2}', b'{"key": "n"}', b"v" * 5000]
WELL_FORMED = st.tuples(
    st.sampled_from(_LINES), _optional(_HEADERS), st.sampled_from(_SESSIONS), st.sampled_from(_BODIES)
)
ANY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=4,
)
_NAMES = st.sampled_from(["request", "body", "body_base64", "other", *CALL_HEADERS])
_CHANGES = st.dictionaries(_NAMES, ANY_JSON | st.sampled_from(_LINES), max_size=3)
ANY_CALL = ANY_JSON | _CHANGES | _CHANGES.map(GET.__or__)


class CallRouteTests(ApiTestCase):
    def post(self, *calls):
        return self.ask("POST", "/v1/calls", body=json.dumps({"calls": calls}).encode())

    def results(self, *calls):
        response = self.post(*calls)
        self.assertEqual(response.status, 200, response.body)
        return response.json()["results"]

    def test_own_results(self):
        """Each call has its own result or error, in the order of the calls."""
        self.results(PUT)
        refused = {"request": "PUT /v1/kv/a", "If-None-Match": "*"}
        results = self.results(GET, refused, {"request": "GET /v1/kv/b"}, {"request": "PUT /v1/kv/c"})
        self.assertEqual([each["status"] for each in results], [200, 412, 404, 200])
        self.assertEqual(json.loads(results[0]["body"])["value"], "1")

    def test_repeated_alone(self):
        """A write that is repeated alone under its sequence number gets its first response."""
        call = {"request": "POST /v1/increment", "body": '{"key": "n"}', "X-Client-Id": "c", "X-Request-Seq": "1"}
        [first] = self.results(call)
        again = self.ask_json("POST", "/v1/increment", "X-Client-Id: c", "X-Request-Seq: 1", body=b'{"key": "n"}')
        self.assertEqual(again, json.loads(first["body"]))

    def test_most_calls(self):
        """The most calls are served, and one more refuses them all."""
        self.assert_refused(self.post(*[PUT] * (MAX_CALLS + 1)), 413, "too_large", "at most 128")
        self.assertEqual([each["status"] for each in self.results(*[GET] * MAX_CALLS)], [404] * MAX_CALLS)

    def test_refused_before_parsing(self):
        """A body with too many bytes or values is refused although it is no JSON."""
        for body in (b"x" * (MAX_REQUEST_BYTES + 1), b"[" * 10_000):
            self.assert_refused(self.ask("POST", "/v1/calls", body=body), 413, "too_large")

    def test_malformed_call(self):
        """One malformed call refuses the request, and no call has an effect."""
        for wrong in ({"request": "GET /v1/status"}, {"request": "GET /v1/kv/a?revision=1"}, {**GET, "Cookie": "a"}):
            self.assert_refused(self.post(PUT, wrong), 400, "bad_request", "calls[1]")
        self.assertEqual(self.ask("GET", "/v1/kv/a").status, 404)

    def test_header_of_calls(self):
        """A fence or condition of the whole request is refused, since no call would have it."""
        for header in ("X-Lock: job=1", "If-Match: *", "X-Client-Id: c"):
            response = self.ask("POST", "/v1/calls", header, body=json.dumps({"calls": [PUT]}).encode())
            self.assert_refused(response, 400, "bad_request", "field of each call")

    def test_large_value(self):
        """The read of a large value has no result, and that of the largest allowed one has."""
        self.ask_json("PUT", "/v1/kv/a", body=b"v" * MAX_READ_BYTES)
        self.ask_json("PUT", "/v1/kv/b", body=b"v" * (MAX_READ_BYTES + 1))
        fitting, large = self.results(GET, {"request": "GET /v1/kv/b"})
        self.assertEqual(fitting["status"], 200)
        self.assertIsNone(large)

    def test_largest_response(self):
        """No read is declined for the size of the others, since a quota would count it again when it comes alone."""
        self.ask_json("PUT", "/v1/kv/a", body=b"v" * MAX_READ_BYTES)
        self.assertNotIn(None, self.results(*[GET] * MAX_CALLS))

    def test_overload(self):
        """An overloaded node counts each call, and serves only the deletes."""
        counts = []
        for server in self.servers:
            self.patch(server.api.overload, "refuses", lambda _, count: counts.append(count) or True)
        results = self.results(GET, PUT, {"request": "DELETE /v1/kv/a"})
        self.assertEqual([each["status"] for each in results], [429, 429, 200])
        self.assertEqual(counts, [3, 3])

    @marks.long
    def test_no_cycles(self):
        """Calls leave no reference cycle, whether they are served, declined, or their client leaves."""
        self.ask_json("PUT", "/v1/kv/b", body=b"v" * (MAX_READ_BYTES + 1))
        body = json.dumps({"calls": [GET, PUT, {"request": "GET /v1/kv/b"}, {"request": "GET /v1/kv/%"}]}).encode()
        forget_garbage()
        for leaves in (False, True):
            self.direct.connection.dataReceived(request("POST", "/v1/calls", body=body))
            freeze()
            if leaves:
                self.direct.hang_up()
            self.direct.clock.advance(0)
        self.assertEqual(frozen_cycles(), [])

    @marks.long
    @seeded(150)
    @given(st.lists(WELL_FORMED, min_size=1, max_size=4))
    def test_same_as_alone(self, calls):
        """Any call gets the response that it gets as a request of its own."""
        self.configure()
        alone = ApiTestCase()
        alone.servers = [ApiServer(uses_direct_path=True, limits=self.limits) for _ in range(2)]
        for line, headers, session, body in calls:
            [result] = self.results({"request": line, "body_base64": b64encode(body).decode(), **headers, **session})
            expected = alone.ask(*line.split(), *map(": ".join, (headers | session).items()), body=body)
            self.assertEqual(result["status"], expected.status)
            self.assertEqual(
                result["body"].encode() if "body" in result else b64decode(result["body_base64"]), expected.body
            )

    @marks.long
    @seeded(300)
    @given(st.lists(ANY_CALL, max_size=3) | ANY_JSON)
    def test_any_document(self, calls):
        """Any document gets a result for each call or a refusal, and never an internal error."""
        response = self.ask("POST", "/v1/calls", body=json.dumps({"calls": calls}).encode())
        if response.status == 200:
            self.assertEqual([each["status"] < 500 for each in response.json()["results"]], [True] * len(calls))
        else:
            self.assert_refused(response, 400, "bad_request")

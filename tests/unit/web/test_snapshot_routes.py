"""The endpoints for snapshots, through both servers."""

from typing import Any

from raftkv import errors
from tests.unit.web.api_test_case import ApiServer, ApiTestCase, Response, parse_responses, request


class SnapshotsTestCase(ApiTestCase):
    """Requests for snapshots reach the node, and its results reach the client."""

    def asked(self) -> list[tuple[Any, ...]]:
        """Return, once, what both nodes were asked for."""
        direct, klein = (list(server.backups.asked) for server in self.servers)
        self.assertEqual(direct, klein)
        self.each(lambda server: server.backups.asked.clear())
        return direct


class ControlTests(SnapshotsTestCase):
    """Taking and listing."""

    def test_take(self) -> None:
        """A snapshot is taken with the consistency that is asked for, and described."""
        self.assertEqual(self.ask_json("POST", "/v1/snapshots"), self.direct.backups.backup.facts)
        self.ask_json("POST", "/v1/snapshots?consistency=stale")
        self.assertEqual(self.asked(), [("take", "linearizable"), ("take", "stale")])

    def test_compact(self) -> None:
        """With ``compact``, the log is removed too; that is always linearizable."""
        self.ask_json("POST", "/v1/snapshots?compact=true")
        self.assert_refused(self.ask("POST", "/v1/snapshots?compact=true&consistency=stale"), 400, "bad_request")
        self.assertEqual(self.asked(), [("compact",)])

    def test_progress(self) -> None:
        """The progress of a snapshot is reported."""
        self.assertEqual(self.ask_json("GET", "/v1/snapshots/progress")["written_bytes"], 5)

    def test_list(self) -> None:
        """All of them are listed."""
        self.assertEqual(self.ask_json("GET", "/v1/snapshots"), {"snapshots": [self.direct.backups.backup.facts]})
        self.assertEqual(self.asked(), [("list",)])

    def test_archive(self) -> None:
        """The log is archived, and the response has the last index."""
        self.assertEqual(self.ask_json("POST", "/v1/archive")["archived_index"], 12)
        self.assertEqual(self.ask("GET", "/v1/archive").status, 405)
        self.assertEqual(self.asked(), [("archive",)])

    def test_refusals(self) -> None:
        """An invalid request is refused before it reaches the node."""
        for method, target, status in (
            ("POST", "/v1/snapshots?consistency=none", 400),
            ("POST", "/v1/snapshots?fresh=true", 400),
            ("GET", "/v1/snapshots/latest?fresh=perhaps", 400),
            ("GET", "/v1/snapshots/latest?consistency=stale", 400),
            ("GET", "/v1/snapshots/latest?fresh=1&consistency=none", 400),
            ("DELETE", "/v1/snapshots/latest", 405),
            ("GET", "/v1/snapshots/7", 404),
        ):
            self.assertEqual((target, self.ask(method, target).status), (target, status))
        self.assertEqual(self.asked(), [])

    def test_errors(self) -> None:
        """Errors of the node keep their status and outcome."""
        for error, status in (
            (errors.Conflict("there is nothing new"), 409),
            (errors.NoLeader(), 503),
            (errors.Fenced(), 503),
            (errors.RequestTimeout("no answer", "unknown"), 504),
        ):
            for server in self.servers:
                server.backups.refusal = error
            self.assert_refused(self.ask("POST", "/v1/snapshots"), status, error.code)
            self.assert_refused(self.ask("GET", "/v1/snapshots"), status, error.code)
            self.assert_refused(self.ask("GET", "/v1/snapshots/latest"), status, error.code)


class DownloadTests(SnapshotsTestCase):
    """A backup on its way to a client."""

    def closed(self) -> list[int]:
        """Return how often each node's backup was closed."""
        return [server.backups.backup.closed for server in self.servers]

    def download(self, target: str = "/v1/snapshots/latest", *headers: str, method: str = "GET") -> Response:
        """Fetch a backup, or a part of it."""
        return self.ask(method, target, *headers)

    def test_whole(self) -> None:
        """The body is the snapshot, the headers describe it, and it is closed once."""
        answer = self.download()
        facts = self.direct.backups.backup.facts
        self.assertEqual((answer.status, answer.body), (200, self.direct.backups.backup.data))
        self.assertEqual(answer.headers[b"Content-Type"], b"application/octet-stream")
        self.assertEqual(answer.headers[b"Content-Disposition"], b'attachment; filename="raftkv-c1c1c1c1-7.snapshot"')
        self.assertEqual(answer.headers[b"Accept-Ranges"], b"bytes")
        self.assertEqual(answer.headers[b"ETag"], b'"%b"' % facts["checksum"].encode())
        for name in ("Index", "Term", "Revision", "Bytes", "Checksum"):
            self.assertEqual(answer.headers[f"X-Raft-Snapshot-{name}".encode()], str(facts[name.lower()]).encode())
        self.assertEqual(self.asked(), [("open", None)])
        self.assertEqual(self.closed(), [1, 1])

    def test_fresh(self) -> None:
        """One of the present state is taken on request, as fresh as a read of that consistency."""
        self.download("/v1/snapshots/latest?fresh=true")
        self.download("/v1/snapshots/latest?fresh=true&consistency=stale")
        self.download("/v1/snapshots/latest?fresh=false")
        self.assertEqual(self.asked(), [("open", "linearizable"), ("open", "stale"), ("open", None)])

    def test_head(self) -> None:
        """HEAD describes the snapshot, and reads nothing."""
        answer = self.download(method="HEAD")
        self.assertEqual((answer.status, answer.headers[b"Content-Length"]), (200, b"256000"))
        self.assertEqual((self.direct.backups.backup.reads, self.closed()), ([], [1, 1]))

    def test_rest(self) -> None:
        """A client that has a part gets the rest of the same snapshot, identified by its checksum."""
        data = self.direct.backups.backup.data
        tag = self.direct.backups.backup.facts["checksum"]
        for asked, start, stop in (("1000-", 1000, 256_000), ("0-99", 0, 100), ("255999-300000", 255_999, 256_000)):
            answer = self.download("/v1/snapshots/latest", f"Range: bytes={asked}", f'If-Range: "{tag}"')
            self.assertEqual((answer.status, answer.body), (206, data[start:stop]))
            self.assertEqual(answer.headers[b"Content-Range"], b"bytes %d-%d/256000" % (start, stop - 1))
        self.assertEqual(self.asked(), [("again", tag)] * 3)
        self.assertEqual(self.download("/v1/snapshots/latest", "Range: bytes=5-6").body, data[5:7])
        self.assertEqual(self.asked(), [("open", None)])

    def test_rest_of_one_that_is_gone(self) -> None:
        """If that snapshot is gone, or the range is malformed, the client gets a whole one."""
        answer = self.download("/v1/snapshots/latest", "Range: bytes=1000-", 'If-Range: "77"')
        self.assertEqual((answer.status, len(answer.body)), (200, 256_000))
        self.assertEqual(self.asked(), [("again", "77"), ("open", None)])
        for odd in ("bytes=-5", "bytes=1-2,4-5", "lines=1-", "bytes=x-"):
            self.assertEqual(self.download("/v1/snapshots/latest", f"Range: {odd}").status, 200)

    def test_conditions(self) -> None:
        """If-Match and If-None-Match hold for GET and HEAD, with lists and weak tags."""
        tag = self.direct.backups.backup.facts["checksum"]
        for method in ("GET", "HEAD"):
            for listed, matches, is_strong in (
                (f'"{tag}"', True, True),
                (f'"other", "{tag}"', True, True),
                ("*", True, True),
                (f'W/"{tag}"', True, False),
                ('"other"', False, False),
            ):
                known = self.download("/v1/snapshots/latest", f"If-None-Match: {listed}", method=method)
                self.assertEqual((listed, known.status), (listed, 304 if matches else 200))
                self.assertEqual(known.headers[b"ETag"], b'"%b"' % tag.encode())
                self.assertEqual(known.headers[b"Cache-Control"], b"no-cache")
                wanted = self.download("/v1/snapshots/latest", f"If-Match: {listed}", method=method)
                self.assertEqual((listed, wanted.status), (listed, 200 if is_strong else 412))
        refused = self.download("/v1/snapshots/latest", 'If-Match: "other"', "Range: bytes=5-")
        self.assert_refused(refused, 412, "precondition_failed", tag)
        self.assertEqual(self.closed(), [21, 21])

    def test_head_has_no_ranges(self) -> None:
        """Range is for GET alone (RFC 9110, 14.2)."""
        answer = self.download("/v1/snapshots/latest", "Range: bytes=5-6", method="HEAD")
        self.assertEqual((answer.status, answer.headers[b"Content-Length"]), (200, b"256000"))

    def test_beyond_the_end(self) -> None:
        """A range after the end is refused, with the length."""
        answer = self.download("/v1/snapshots/latest", "Range: bytes=256000-")
        self.assert_refused(answer, 416, "bad_request", "256000")
        self.assertEqual(answer.headers[b"Content-Range"], b"bytes */256000")
        self.assertEqual(self.closed(), [1, 1])

    def test_no_faster_than_it_is_read(self) -> None:
        """A client that does not read keeps the node from reading on, and one that goes away lets the snapshot go."""
        self.each(ApiServer.hang_up)
        self.each(lambda server: server.connect(room_bytes=100_000))
        self.each(lambda server: server.connection.dataReceived(request("GET", "/v1/snapshots/latest")))
        self.each(lambda server: server.clock.advance(0))
        self.assertEqual([len(server.backups.backup.reads) for server in self.servers], [2, 2])
        self.assertEqual(self.closed(), [0, 0])
        self.each(ApiServer.hang_up)
        self.assertEqual(self.closed(), [1, 1])

    def test_node_takes_it_back(self) -> None:
        """If a snapshot becomes unreadable, the connection is aborted: the part must not look complete."""
        self.each(ApiServer.hang_up)
        self.each(ApiServer.connect)
        for server in self.servers:
            server.backups.backup.holds = True
            server.connection.dataReceived(request("GET", "/v1/snapshots/latest"))
            server.backups.backup.waiting.pop().errback(errors.Fenced())
            server.clock.advance(0)
            self.assertTrue(server.transport.aborted)
        self.assertEqual(self.closed(), [1, 1])

    def test_second_request(self) -> None:
        """The connection continues with the next request."""
        self.each(ApiServer.hang_up)
        self.each(ApiServer.connect)
        data = self.send(request("GET", "/v1/snapshots/latest") + request("GET", "/v1/status"))
        self.assertEqual([answer.status for answer in parse_responses(data)], [200, 200])

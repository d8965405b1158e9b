"""Programs that cancel each call after a short time leave a suspended leader. The times are printed, not checked."""

import re
import signal
import sys
import time

from tests.acceptance import impatient_caller
from tests.functional.processes import FunctionalTestCase, Node


def successes(caller: Node, since: float) -> list[float]:
    return [each for each in map(float, re.findall(r"(\S+) succeeded", caller.log())) if each > since]


class ImpatientCallerTests(FunctionalTestCase):
    def test_plain(self) -> None:
        """With each kind of limit, reads and writes succeed again while the former leader stays silent."""
        self.check(0.1, 0.5, 0.9, tls=False)

    def test_tls(self) -> None:
        """The same holds with TLS, if the limit allows for a handshake on a busy machine."""
        self.check(0.9, tls=True)

    def start_caller(self, way: str, seconds: float, members: list[Node]) -> Node:
        caller = self.make_node(f"{way}-{seconds}")
        authority = [f"RAFTKV_CA={self.certs.authority_path}"] if members[0].tls else []
        caller.wrapper = ("env", f"RAFTKV_ADDRESSES={','.join(node.url for node in members)}", *authority)
        caller.command = (sys.executable, impatient_caller.__file__, way, str(seconds))
        caller.start()
        return caller

    def wait_served(self, callers: list[Node], since: float) -> None:
        for caller in callers:
            self.wait_until(lambda each=caller: len(successes(each, since)) >= 10, f"calls of {caller.name}")

    def check(self, *limits: float, tls: bool) -> None:
        members = self.make_cluster(tls=tls, electionTimeout=1, heartbeatInterval=0.1, logLevel="info")
        callers = [self.start_caller(way, seconds, members) for way in impatient_caller.WAYS for seconds in limits]
        self.wait_served(callers, 0)
        leader = self.leader(members)
        leader.signal(signal.SIGSTOP)
        self.leader([node for node in members if node is not leader])
        self.wait_served(callers, elected := time.time())
        for caller in callers:
            print(f"\n      {caller.name}: {successes(caller, elected)[0] - elected:.1f} s after the election ", end="")
            self.assertNotIn("Traceback", caller.log())

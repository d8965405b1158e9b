"""The ways of the security page from an open cluster to a closed one."""

import re
from functools import cache
from pathlib import Path
from typing import Any

from raftkv.cli.local_configs import local_configs
from tests import marks
from tests.functional.canaries import PASSWORD
from tests.functional.commands import CommandTestCase
from tests.functional.load_test_case import LoadTestCase, check_transcript
from tests.functional.manual_commands import commands_of
from tests.functional.processes import ROOT, STEADY, free_port

PAGE = ROOT / "docs" / "security.md"


class PageTests(CommandTestCase):
    """The transcript of the page."""

    timeout = 300

    def start_cluster(self, *arguments: str) -> tuple[Any, str]:
        """Run ``raftkv cluster``; return its process, and the addresses that it prints."""
        process, said = self.spawn(*arguments), ""
        self.addCleanup(lambda: (process.terminate(), process.wait(60)))
        while "Ctrl-C" not in said:
            line = process.stdout.readline()
            self.assertTrue(line, said)
            said += line
        return process, re.findall(r"RAFTKV_ADDRESSES=(\S+)", said)[0]

    @marks.more_variants
    def test_five_minutes(self) -> None:
        """The cluster of the README gets TLS and a login, and keeps its data."""
        port_for = cache(lambda _: f":{free_port()}")  # the default ports may be another test's
        for path in map(Path, local_configs(self.folder / "raftkv-data", 3)):
            path.write_text(re.sub(r':\d+(?=")', lambda port: port_for(port[0]), path.read_text()))
        process, addresses = self.start_cluster("cluster")
        self.call(f"set greeting hello -a {addresses}")
        process.terminate()
        self.assertEqual(process.wait(60), 0)

        first, *commands = commands_of(PAGE.read_text().partition("## Certificates")[0].splitlines())
        _, addresses = self.start_cluster(*first.text.split()[1:])
        check_transcript(self, commands, addresses)


class ClosingTests(LoadTestCase):
    """The steps for a running cluster."""

    async def test_without_a_stop(self) -> None:
        """An open cluster gets TLS and is closed, without a restart or a failed write."""
        nodes = first, _, _ = self.make_cluster(**STEADY)
        ca = str(self.certs.authority_path)
        self.call(f"certs create --dir {self.certs.path} {' '.join(str(node.path) for node in nodes)}")
        await self.switch_load()
        for node in nodes:
            self.use_tls(node, mode="migrating")
            await self.control(node, "POST", "/v1/reload")
        await self.switch_load(ca=ca)
        await self.control(first, "PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": PASSWORD})
        for node in nodes:
            self.use_tls(node)
            self.assertEqual((await self.control(node, "POST", "/v1/reload"))["applied"], ["tls.mode"])
            if node is first:  # the others still accept plain text
                await self.control(first, "POST", "/v1/auth/close", status=409)
        role = {"grants": [{"prefix": "load/", "rights": ["read", "write"]}], "cluster": ["monitor"]}
        await self.control(first, "PUT", "/v1/auth/roles/app", role)
        await self.control(first, "PUT", "/v1/auth/users/app", {"roles": ["app"]})
        token = (await self.control(first, "POST", "/v1/auth/tokens", {"user": "app"}))["token"]
        self.assertTrue((await self.control(first, "GET", "/v1/auth/callers?user=anonymous"))["callers"])
        await self.switch_load(ca=ca, token=token)
        await self.control(first, "POST", "/v1/auth/close")
        for node in nodes:
            self.assertEqual(node.set("load/anonymous", "").status, 401)
            node.headers["Authorization"] = f"Bearer {token}"
        await self.finish()
        for node in nodes:
            node.tls = None
            self.assertEqual(node.set("k", "v").json["error"]["code"], "tls_required")

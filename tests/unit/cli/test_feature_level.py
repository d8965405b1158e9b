"""``raftkv feature-level LEVEL`` decides by the members' levels whether they must take snapshots."""

from __future__ import annotations

import json
from contextlib import nullcontext
from types import SimpleNamespace

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main, member_commands
from raftkv.cli.client_calls import ClusterCalls


class FeatureLevelTests(SynchronousTestCase):
    def snapshots(self, level, **supported):
        members = [{"id": name, "feature_level": highest} for name, highest in supported.items()]
        cluster = SimpleNamespace(raw={"members": members}, members=[SimpleNamespace(**each) for each in members])
        client = SimpleNamespace(cluster=lambda: cluster, request=lambda *arguments: None)
        self.patch(ClusterCalls, "client", lambda calls: nullcontext(client))
        self.patch(member_commands, "_snapshot_at", lambda *arguments: "")
        done = CliRunner().invoke(main, ["feature-level", str(level), "--json"], catch_exceptions=False)
        return json.loads(done.stdout)["snapshots"]

    def test_later_release(self):
        """All members take one if any may have written entries of a higher level."""
        self.assertEqual(self.snapshots(7, n1=7, n2=8, n3=None), ["n1", "n2", "n3"])

    def test_absent_member(self):
        """The highest level needs none, also while a member has not connected, which could not take one."""
        self.assertEqual(self.snapshots(7, n1=7, n2=7, n3=None), [])

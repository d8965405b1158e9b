"""Options that several commands share: addresses and names."""

from contextlib import nullcontext
from pathlib import Path

from click import BadParameter, UsageError
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.argument_parsing import Duration
from raftkv.cli.client_calls import DEFAULT_ADDRESSES, ClusterCalls, node_urls
from raftkv.config import load_config
from raftkv.testing.memory_store import MemoryStore

CONF = Path(__file__).parents[3] / "conf"


class AddressTests(SynchronousTestCase):
    """The addresses of the cluster."""

    def test_default_addresses(self) -> None:
        """Without an address, all nodes of the example cluster are tried."""
        nodes = [load_config(str(CONF / f"node{number}.yaml")) for number in (1, 2, 3)]
        self.assertEqual([f"http://{node.http_advertised_addr}" for node in nodes], list(DEFAULT_ADDRESSES))

    def test_brackets(self) -> None:
        """Brackets around anything but an IPv6 address are a usage error."""
        for address in ("[127.0.0.1:8080]", "[:::::]:1", "127.0.0.1:0"):
            self.assertIn("is not the address of a node", str(self.assertRaises(UsageError, node_urls, [address])))
        self.assertEqual(node_urls(["[::1]:1,[fd00::2]"]), ("http://[::1]:1", "http://[fd00::2]:8080"))


class EmptyValueTests(SynchronousTestCase):
    def test_unclear_value(self) -> None:
        """Empty standard input and a dash as VALUE are refused; an empty VALUE and a dash as input are stored."""
        client = self.enterContext(MemoryStore().client())
        self.patch(ClusterCalls, "client", lambda calls: nullcontext(client))
        for arguments, text, value in (([], "", "old"), (["-"], "new", "old"), ([""], "", ""), ([], "-", "-")):
            client.set("a", "old")
            done = CliRunner().invoke(main, ["set", "a", *arguments], input=text)
            self.assertEqual(client.get("a"), value)
            self.assertEqual(done.exit_code, 2 if value == "old" else 0)


class NameTests(SynchronousTestCase):
    """Names that are not UTF-8."""

    def test_refused(self) -> None:
        """Every command reports the argument in one line."""
        data_dir = self.mktemp()
        Path(data_dir).mkdir()
        for arguments, name in (
            (["member", "add", "\udce9", "h:1"], "NODE_ID"),
            (["member", "add", "n", "\udce9:1"], "RAFT_ADDRESS"),
            (["member", "remove", "n", "\udce9"], "[NODE_IDS]..."),
            (["member", "transfer", "\udce9"], "[NODE_ID]"),
            (["recover", data_dir, "--force-new-cluster", "--node-id", "\udce9"], "--node-id"),
            (["snapshot", "restore", "f", "--config", "c", "--token", "\udce9"], "--token"),
        ):
            done = CliRunner().invoke(main, arguments)
            self.assertEqual(done.exit_code, 1, done.output)
            self.assertRegex(done.stderr, r"^Error: '.*': b'\\xe9.*' is not UTF-8 text\n$")
            self.assertIn(name.strip("[]."), done.stderr)


class DurationTests(SynchronousTestCase):
    """Times, such as those of ``--ttl`` and ``--timeout``."""

    def test_units(self) -> None:
        """A time is a number of seconds, or has a unit."""
        for text, seconds in {
            "30": 30,
            "0.5": 0.5,
            ".5s": 0.5,
            "250ms": 0.25,
            "10m": 600,
            "2h": 7200,
            "1h30m": 5400,
            "1e1": 10,
            "7d": 604800,
            "1m 30s": 90,
        }.items():
            self.assertEqual(Duration().convert(text, None, None), seconds)

    def test_refused(self) -> None:
        """Anything else is an error that says what is expected."""
        for text, message in {
            "": "'' is not a duration, such as 30 (seconds), 10m or 2h.",
            "-1": "'-1' is not a duration, such as 30 (seconds), 10m or 2h.",
            "1e999": "'1e999' is not a duration, such as 30 (seconds), 10m or 2h.",
            "1w": "'1w' is not a duration, such as 30 (seconds), 10m or 2h.",
            "10ms": "'10ms' is out of range: expected 0.1 to 600 seconds.",
        }.items():
            with self.assertRaises(BadParameter) as refused:
                Duration(0.1, 600).convert(text, None, None)
            self.assertEqual(refused.exception.message, message)

"""The meaning of settings, and the messages about invalid configuration files."""

import dataclasses
import os
import pwd
from pathlib import Path
from typing import ClassVar

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import SETTINGS, Address, Limits, NodeConfig, cluster_id_of_peers, load_config, parse_config
from raftkv.errors import ConfigurationError
from raftkv.persistence.data_directory import Meta, store_meta
from raftkv.persistence.disk import LocalDisk
from tests import marks

ORIGINAL = """
rpcAddr: ":8081"
httpAddr: ":8080"
raft:
  nodeID: node1
  bindAddr: "127.0.0.1:8082"
  dataDir: data/node1
  logLevel: warn
  snapshotInterval: 60
  snapshotThreshold: 1048576
  maxSnapshots: 3
"""

CLUSTER = """
raft:
  nodeID: node1
  dataDir: data
  bindAddr: ":7000"
  advertisedAddr: "one.example:7000"
  peers: {node2: "two.example:7000", node1: "one.example:7000"}
"""


def minimal(raft: str = "", top: str = "") -> str:
    """Return a valid file with additional text in line 2 or at the end."""
    return f"raft:\n{raft or '  # nothing'}\n  nodeID: n\n  dataDir: d\n{top}"


class DefaultTests(SynchronousTestCase):
    """A file that leaves things out."""

    def test_original_nine_settings(self) -> None:
        """A file with the original nine settings and nothing else describes a cluster of one."""
        config = parse_config(ORIGINAL, "node.yaml")
        self.assertEqual(
            config,
            NodeConfig(
                node_id="node1",
                data_dir="data/node1",
                rpc_addr=Address("", 8081),
                http_addr=Address("", 8080),
                raft_bind_addr=Address("127.0.0.1", 8082),
                log_level="warn",
                snapshot_interval_seconds=60.0,
                snapshot_threshold_bytes=1048576,
                max_snapshots=3,
            ),
        )
        self.assertTrue(config.is_alone)
        self.assertEqual(dict(config.initial_peers()), {"node1": "127.0.0.1:8082"})

    def test_smallest_file(self) -> None:
        """Only the name and the data directory are required; the rest has the documented defaults."""
        config = parse_config("raft: {nodeID: n, dataDir: d}", "node.yaml")
        self.assertEqual(
            [str(config.rpc_addr), str(config.http_addr), str(config.raft_bind_addr), config.raft_advertised_addr],
            ["127.0.0.1:8081", "127.0.0.1:8080", "127.0.0.1:8082", "127.0.0.1:8082"],
        )
        self.assertEqual(
            [config.log_level, config.snapshot_interval_seconds, config.snapshot_threshold_bytes, config.max_snapshots],
            ["info", 30.0, 0, 5],
        )
        self.assertEqual([config.election_timeout_seconds, config.heartbeat_interval_seconds], [1.0, 0.1])
        self.assertEqual([config.election_ticks, config.tick_interval_seconds], [10, 0.1])

    def test_advertised_addresses(self) -> None:
        """RPC and HTTP are advertised on the host of the Raft address with their own ports."""
        config = parse_config(CLUSTER, "node.yaml")
        self.assertEqual(config.rpc_advertised_addr, "one.example:8081")
        self.assertEqual(config.http_advertised_addr, "one.example:8080")

    def test_advertised_address_alone_on_every_interface(self) -> None:
        """A node alone that listens on every interface advertises the loopback address."""
        config = parse_config('raft: {nodeID: n, dataDir: d, bindAddr: ":7000"}', "node.yaml")
        self.assertEqual(config.raft_advertised_addr, "127.0.0.1:7000")

    def test_advertised_ipv6_address(self) -> None:
        """An IPv6 host keeps its brackets in the addresses that are derived from it."""
        config = parse_config('raft: {nodeID: n, dataDir: d, bindAddr: "[::1]:7000"}', "node.yaml")
        self.assertEqual([config.raft_advertised_addr, config.rpc_advertised_addr], ["[::1]:7000", "[::1]:8081"])

    def test_explicit_advertised_addresses_win(self) -> None:
        """An advertised address that is given is taken as it is."""
        config = parse_config(CLUSTER + 'rpcAdvertisedAddr: "r:1"\nhttpAdvertisedAddr: "h:2"\n', "node.yaml")
        self.assertEqual([config.rpc_advertised_addr, config.http_advertised_addr], ["r:1", "h:2"])

    def test_peers_are_sorted(self) -> None:
        """The order in which a file lists its peers does not matter."""
        self.assertEqual(list(parse_config(CLUSTER, "node.yaml").peers), ["node1", "node2"])

    def test_ticks_of_inexact_quotient(self) -> None:
        """An election timeout of eleven heartbeats is eleven ticks, whatever binary fractions make of it."""
        config = parse_config(minimal("  electionTimeout: 1.1"), "node.yaml")
        self.assertEqual(config.election_ticks, 11)

    def test_dotted_keys(self) -> None:
        """A key may be written in one piece, as the manual writes it."""
        config = parse_config("raft.nodeID: n\nraft.dataDir: d\nlimits.maxKeyBytes: 9", "node.yaml")
        self.assertEqual(config, NodeConfig(node_id="n", data_dir="d", limits=Limits(max_key_bytes=9)))

    def test_leases(self) -> None:
        """Leases are off unless asked for; the bound of the clocks' drift is a share of one."""
        config = parse_config(minimal(), "node.yaml")
        self.assertEqual((config.lease_reads, config.clock_drift_bound), (False, 0.05))
        config = parse_config(minimal("  leaseReads: true\n  clockDriftBound: 0.01"), "node.yaml")
        self.assertEqual((config.lease_reads, config.clock_drift_bound), (True, 0.01))
        for wrong in ("-0.01", "0.6", "five", ".nan", "60%", "0,05"):
            error = self.assertRaises(
                ConfigurationError, parse_config, minimal(f"  clockDriftBound: {wrong}"), "node.yaml"
            )
            self.assertIn("a number from 0 to 0.5", str(error))

    def test_value_fits_into_body(self) -> None:
        """The default size of a value does not exceed a configured size of a body."""
        for body, value_bytes in (("1MiB", 2**20), ("4MiB", 3 * 2**19)):
            config = parse_config(minimal(top=f"limits: {{maxBodyBytes: {body}}}"), "node.yaml")
            self.assertEqual(config.limits.max_value_bytes, value_bytes)

    def test_history_ceiling(self) -> None:
        """A configured limit of the history applies even while a client compacts, unless the ceiling is set too."""
        for history, expected in (("", 2**30), ("maxAge: 60", 0), ("maxAge: 60, ceilingBytes: 9", 9)):
            config = parse_config(minimal(top=f"history: {{{history}}}"), "node.yaml")
            self.assertEqual(config.history_ceiling_bytes, expected)

    def test_history_size(self) -> None:
        """Only a size that is not set follows the memory. Programs read the default as a size in either case."""
        for history, follows in (("", True), ("maxAge: 60", True), ("maxBytes: 64MiB", False)):
            config = parse_config(minimal(top=f"history: {{{history}}}"), "node.yaml")
            self.assertEqual((config.history_max_bytes, config.history_follows_memory), (2**26, follows))
        self.assertFalse(dataclasses.replace(parse_config(minimal(), "a"), history_max_bytes=1).history_follows_memory)

    def test_limits(self) -> None:
        """Every limit has a setting below limits."""
        config = parse_config(minimal(top="limits: {maxKeyBytes: 17, sessionTTL: 2.5}"), "node.yaml")
        self.assertEqual(config.limits, dataclasses.replace(Limits(), max_key_bytes=17, session_ttl_seconds=2.5))

    def test_sessions_of_short_clients(self) -> None:
        """150,000 new clients an hour fit into the default limit, and do not raise its alarm at 80 %."""
        limits = Limits()
        longest_session_seconds = limits.session_ttl_seconds * 61 / 60  # idle sessions are looked for now and then
        self.assertLess(150_000 * longest_session_seconds / 3600, 0.8 * limits.max_sessions)


class TableTests(SynchronousTestCase):
    """The table against the dataclasses."""

    def test_every_field_has_a_setting(self) -> None:
        """Every field of the dataclasses can be set, once, and nothing else can."""
        fields = sorted(entry.name for owner in (NodeConfig, Limits) for entry in dataclasses.fields(owner))
        others = ["limits", "warnings", "guessed_http_addr", "states_history_bytes", "data_mark_path"]
        self.assertCountEqual(
            [*(setting.field for setting in SETTINGS), *others],
            fields,
            "each field in raftkv/config/node_config.py needs one Setting in raftkv/config/settings_table.py",
        )

    def test_every_setting_is_documented(self) -> None:
        """Every setting has a description, and fields with units have them in their names."""
        for setting in SETTINGS:
            place = f"{setting.key} in raftkv/config/settings_table.py"
            self.assertTrue(setting.doc.endswith("."), f"end the description of {place} with a full stop")
            if setting.unit:
                self.assertTrue(setting.field.endswith(f"_{setting.unit}"), f"end the field of {place} with its unit")


class MistakeTests(SynchronousTestCase):
    """Messages about invalid files."""

    # The content of the file, and a part of the message.
    CASES: ClassVar[list[tuple[str, str]]] = [
        ("", "f, line 1: found nothing, expected a mapping of settings"),
        ("- a", "f, line 1: found a list, expected a mapping of settings"),
        ("raft: {nodeID: n", "f, line 1: found the end of the file, expected a closing bracket or quote"),
        ("a: b: c", "f, line 1: found a colon inside a value, expected a colon and a space after"),
        ("\n\tx: y", "f, line 2: found a tab, expected spaces"),
        ("raft: {dataDir: d}", "f, line 1: raft.nodeID: found nothing, expected a name of 1 to 128 letters"),
        ("\nraft:\n  nodeID: n", "f, line 3: raft.dataDir: found nothing, expected the path of a directory"),
        ("rpcAddr: ':8081'", "f, line 1: raft.nodeID: found nothing, expected a name of"),
        ("raft: no", "f, line 1: raft: found a boolean no, expected a mapping of settings"),
        (minimal("  nodeId: x"), "f, line 2: raft.nodeId: found an unknown key, expected a known one; did you mean"),
        (minimal(top="limits: {maxMemoryBytes: 4096}"), "4096, expected 0, or at least 16MiB"),
        (minimal("  node_id: x"), "did you mean raft.nodeID?"),
        (minimal("  elektionTimeout: 1"), "did you mean raft.electionTimeout?"),
        (
            minimal(top="dataDir: x"),
            "f, line 5: dataDir: found an unknown key, expected a known one; did you mean raft.d",
        ),
        (
            minimal("  httpAddr: ':1'"),
            "raft.httpAddr: found an unknown key, expected a known one; did you mean httpAddr?",
        ),
        (
            minimal("  logLevel: info", top="raft.logLevel: info"),
            "f, line 5: raft.logLevel: found it again, expected it",
        ),
        (minimal(top="zzzzzzzz: 1"), "zzzzzzzz: found an unknown key, expected one of "),
        (minimal(top="? [a, b]\n: 1"), "a list: found an unknown key"),
        (minimal("  nodeID: m"), "f, line 3: raft.nodeID: found it again, expected it once; it is already in line 2"),
        (minimal(top="raft: {}"), "f, line 5: raft: found it again, expected it once; it is already in line 1"),
        (minimal("  logLevel: loud"), "raft.logLevel: found text 'loud', expected one of debug, info, warn, error"),
        (minimal("  maxSnapshots: 0"), "raft.maxSnapshots: found a number 0, expected a whole number from 1 to 1000"),
        (minimal("  maxSnapshots: 2.5"), "raft.maxSnapshots: found a number 2.5, expected a whole number"),
        (minimal("  maxSnapshots: '2 or 3'"), "raft.maxSnapshots: found text '2 or 3', expected a whole number"),
        (minimal("  maxSnapshots: true"), "raft.maxSnapshots: found a boolean true, expected a whole number"),
        (minimal("  maxSnapshots: 010"), "raft.maxSnapshots: found a number 010, expected a whole number"),
        (minimal("  maxSnapshots:"), "raft.maxSnapshots: found nothing, expected a whole number"),
        (minimal("  maxSnapshots: [1]"), "raft.maxSnapshots: found a list, expected a whole number"),
        (minimal("  maxSnapshots: " + "9" * 5000), "expected a whole number from 1 to 1000"),
        (
            minimal("  snapshotInterval: .nan"),
            "raft.snapshotInterval: found a number .nan, expected a number of seconds",
        ),
        (
            minimal("  snapshotInterval: .inf"),
            "raft.snapshotInterval: found a number .inf, expected a number of seconds",
        ),
        (minimal("  snapshotInterval: -1"), "raft.snapshotInterval: found a number -1, expected a number of seconds"),
        (
            minimal("  snapshotInterval: yes"),
            "raft.snapshotInterval: found a boolean yes, expected a number of seconds",
        ),
        (minimal("  snapshotInterval: 1:30"), "raft.snapshotInterval: found a number 1:30, expected a number of"),
        (minimal(top="httpAccessLog: 2"), "httpAccessLog: found a number 2, expected true or false"),
        (minimal(top="httpAddr: 8080"), "httpAddr: found a number 8080, expected host:port, or :port for every"),
        (minimal(top="httpAddr: ':0'"), "httpAddr: found text ':0', expected host:port"),
        (minimal(top="httpAddr: 'x:65536'"), "httpAddr: found text 'x:65536', expected host:port"),
        (minimal(top="httpAddr: 'a b:1'"), "httpAddr: found text 'a b:1', expected host:port"),
        (minimal(top="httpAddr: 'http://x:1'"), "httpAddr: found text 'http://x:1', expected host:port"),
        (minimal(top="httpAddr: '::1:80'"), "httpAddr: found text '::1:80', expected host:port"),
        (
            minimal(top="httpAdvertisedAddr: ':1'"),
            "httpAdvertisedAddr: found text ':1', expected host:port that others",
        ),
        (minimal(top="httpAdvertisedAddr: '0.0.0.0:1'"), "httpAdvertisedAddr: found text '0.0.0.0:1', expected host"),
        (
            minimal(top="httpAddr: ':8081'"),
            "httpAddr: found text ':8081', expected an address that differs from rpcAddr",
        ),
        (
            minimal("  bindAddr: ':8080'"),
            "raft.bindAddr: found text ':8080', expected an address that differs from http",
        ),
        (minimal("  peers: [a]"), "raft.peers: found a list, expected a mapping from node id to host:port"),
        (minimal("  peers: {x: 'h:1'}"), "raft.peers: found a mapping, expected an entry for this node, n"),
        (minimal("  peers: {n: 'h'}"), "raft.peers.n: found text 'h', expected host:port that others can connect to"),
        (minimal("  peers: {n: 'h:1', n: 'h:2'}"), "raft.peers.n: found text 'n', expected each node id once"),
        (minimal("  peers: {n: 'h:1', m: 'h:1'}"), "raft.peers.m: found text 'h:1', expected a different address"),
        (minimal("  peers: {'a b': 'h:1'}"), "raft.peers: found text 'a b', expected a name of 1 to 128 letters"),
        (minimal("  join: {n: 'h:1'}"), "raft.join: found a mapping, expected a list of host:port"),
        (minimal("  join: ['h:1', 2]"), "raft.join.1: found a number 2, expected host:port that others can connect to"),
        (
            minimal("  join: ['h:1']\n  peers: {n: 'h:1'}"),
            "raft.join: found a list, expected either raft.peers or raft.join, not both",
        ),
        (
            minimal("  bindAddr: ':7000'\n  peers: {n: 'h:1', m: 'h:2'}"),
            "raft.advertisedAddr: found nothing, expected the address that other nodes use for this one, as",
        ),
        (
            minimal("  bindAddr: '0.0.0.0:7000'\n  join: ['h:1']"),
            "raft.advertisedAddr: found nothing, expected the address that other nodes use for this one, as",
        ),
        (
            minimal("  electionTimeout: 0.4"),
            "f, line 2: raft.electionTimeout: found a number 0.4, expected raft.electionTimeout (0.4) to be at least 5 "
            "times raft.heartbeatInterval (0.1)",
        ),
        (
            minimal("  heartbeatInterval: 0.3"),
            "f, line 2: raft.heartbeatInterval: found a number 0.3, expected raft.el",
        ),
        (minimal("  nodeID: 'a/b'").replace("nodeID: n", "#"), "raft.nodeID: found text 'a/b', expected a name"),
        (
            minimal('  dataDir: "a\\rb"').replace("dataDir: d", "#"),
            "raft.dataDir: found text 'a\\rb', expected the path",
        ),
        (
            minimal(top="limits: {leaderWait: 9}"),
            "limits.leaderWait: found a number 9, expected limits.leaderWait (9) to",
        ),
        (
            minimal(top="limits: {maxBodyBytes: 2048, maxValueBytes: 3000}"),
            "limits.maxBodyBytes: found a number 2048, expected limits.max",
        ),
        (minimal(top="etcdVersion: 3.6"), "etcdVersion: found a number 3.6, expected a version such as"),
        (minimal(top="limits: {requestTimeout: 1}"), "limits.requestTimeout: found a number 1, expected limits.leader"),
        (minimal(top="limits: {foo: 1}"), "limits.foo: found an unknown key, expected"),
        (minimal(top="<<: {rpcAddr: ':1'}"), "<<: found an unknown key"),
        ("a: !!python/object:os.system {}", "a: found an unknown key"),
    ]

    def test_mistakes(self) -> None:
        """Each mistake leads to one line with file, line, key, the found and the expected value."""
        for text, expected in self.CASES:
            message = str(self.assertRaises(ConfigurationError, parse_config, text, "f"))
            self.assertIn(expected, message, f"for {text!r}")
            self.assertNotIn("\n", message)
            self.assertLess(len(message), 400)

    def test_not_text(self) -> None:
        """A file that is not UTF-8 is refused in one line."""
        for data in (b"\xff\xfe\x00", b"raft: \x00", b"a: \xc3\x28"):
            message = str(self.assertRaises(ConfigurationError, parse_config, data, "f"))
            self.assertRegex(message, r"\Af[,:] line 1[^\n]* in UTF-8\Z")

    @marks.long
    def test_deep_nesting(self) -> None:
        """A file that nests without end is refused like any other wrong file."""
        self.assertRaises(ConfigurationError, parse_config, "[" * 100_000, "f")

    def test_alias_of_itself(self) -> None:
        """A file whose aliases go round in a circle is refused like any other wrong file."""
        self.assertRaises(ConfigurationError, parse_config, "raft: &a {raft: *a}", "f")

    def test_unreadable_file(self) -> None:
        """A file that is missing or is a directory is named with the reason."""
        folder = self.mktemp()
        os.mkdir(folder)
        missing = str(self.assertRaises(ConfigurationError, load_config, f"{folder}/none.yaml"))
        self.assertEqual(
            missing, f"{folder}/none.yaml: the configuration file cannot be read: No such file or directory"
        )
        self.assertIn("Is a directory", str(self.assertRaises(ConfigurationError, load_config, folder)))


class SpellingTests(SynchronousTestCase):
    """Files as people, templates and editors write them."""

    def value(self, line: str, field: str) -> object:
        """Return the value of a line in the section ``raft``."""
        return getattr(parse_config(minimal(f"  {line}"), "f"), field)

    def test_sizes(self) -> None:
        """A size may have a binary unit, quotes, or the exponent that templates write."""
        for text, size in (
            ("64MiB", 2**26),
            ("64 mib", 2**26),
            ("64Mi", 2**26),
            ("1.5GiB", 3 * 2**29),
            ("512KiB", 2**19),
            ("2TiB", 2**41),
            ("4096B", 4096),
            ("'4096'", 4096),
            ("6.7108864e+07", 2**26),
            ("1e6", 10**6),
        ):
            self.assertEqual(self.value(f"snapshotThreshold: {text}", "snapshot_threshold_bytes"), size, text)

    def test_times(self) -> None:
        """A time may have units, and quotes."""
        for text, seconds in (
            ("30s", 30),
            ("100ms", 0.1),
            ("1h2m3.5s", 3723.5),
            ("5 m", 300),
            ("1d", 86_400),
            ("'30'", 30),
            (".5", 0.5),
            ("+5", 5),
            ("010", 10),
        ):
            self.assertEqual(self.value(f"snapshotInterval: {text}", "snapshot_interval_seconds"), seconds, text)
        self.assertEqual(self.value("quickSync: 500us", "quick_sync_seconds"), 0.0005)

    def test_words(self) -> None:
        """A word may have any case and quotes; a name may look like another type; one address is a list."""
        for line, field, value in (
            ("logLevel: INFO", "log_level", "info"),
            ("logLevel: WARNING", "log_level", "warn"),
            ("leaseReads: 'true'", "lease_reads", True),
            ("leaseReads: 'Off'", "lease_reads", False),
            ("leaseReads: 1", "lease_reads", True),
            ("clockDriftBound: 5%", "clock_drift_bound", 0.05),
            ("join: h:1", "join", ("h:1",)),
            ("join: 'h:1, i:2,'", "join", ("h:1", "i:2")),
        ):
            self.assertEqual(self.value(line, field), value, line)
        for name in ("2024-01-01", "1.10", "007", "no", "'n1 '"):
            config = parse_config(f"raft: {{nodeID: {name}, dataDir: d}}", "f")
            self.assertEqual(config.node_id, name.strip("' "), name)

    def test_two_meanings(self) -> None:
        """An ambiguous value is refused, and the message shows valid values."""
        for line, remedy in (
            ("snapshotThreshold: 64MB", "a size such as 512KiB or 64MiB"),
            ("snapshotThreshold: 64,000", "a whole number"),
            ("snapshotInterval: 1:30", "a time such as 100ms or 1m30s"),
            ("snapshotInterval: 1,500", "a number of seconds"),
            ("snapshotInterval: 5M", "a time such as"),
            ("snapshotInterval: 1h30", "a time such as"),
            ("snapshotInterval:", "remove the key for the default"),
        ):
            message = str(self.assertRaises(ConfigurationError, parse_config, minimal(f"  {line}"), "f"))
            self.assertIn(remedy, message)
            self.assertIn("f, line 2: raft.snapshot", message)

    def test_json_with_tabs(self) -> None:
        """JSON may be indented with tabs."""
        text = '{\n\t"raft": {\n\t\t"nodeID": "n",\n\t\t"dataDir": "d"\n\t}\n}'
        self.assertEqual(parse_config(text, "f"), NodeConfig(node_id="n", data_dir="d"))

    def test_invisible_characters(self) -> None:
        """A path with an invisible character is refused, and does not become that of another directory."""
        for path in ("a\u200cb", "'a-\u00a0b'", "d\u00a0# a comment", "d\u200b"):
            error = self.assertRaises(ConfigurationError, parse_config, f"raft:\n  nodeID: n\n  dataDir: {path}", "f")
            self.assertRegex(str(error), "line 3: raft.dataDir: .* without invisible characters or no-break spaces")

    def test_encodings(self) -> None:
        """Bytes are read as UTF-8, also in comments."""
        text = "raft:\r\n  nodeID: n\r\n  dataDir: d  # caf\u00e9\r\n"
        self.assertEqual(parse_config(text.encode("utf-8-sig"), "f"), NodeConfig(node_id="n", data_dir="d"))
        error = self.assertRaises(ConfigurationError, parse_config, text.encode("cp1252"), "f")
        self.assertEqual(str(error), "f: line 3 is not UTF-8; save the file in UTF-8")

    def test_messages(self) -> None:
        """A mistake of YAML is named with its line, character and remedy."""
        for text, expected in (
            (
                minimal(top="httpAddr: @x"),
                "f, line 5: found the character '@' at the start of a value, expected it in q",
            ),
            (
                minimal(top="httpAddr: [::1]:80"),
                "f, line 5: found a special character in a value, expected the value in",
            ),
            (minimal(top="httpAddr: *:80"), "f, line 5: found a special character in a value, expected the value in"),
            (minimal(top="httpAddr: 'x"), "f, line 5: found the end of the file, expected a closing bracket or quote"),
            (minimal(top="httpAddr:x"), "f, line 5: found a line without a colon, expected a colon and a space after"),
            (minimal(top="---\na: b"), "f, line 5: found a second document, expected one"),
            (minimal(top=r'httpAddr: "\U00110000"'), r"f: found an escape beyond Unicode, expected at most \U0010FFFF"),
            (minimal(top=r'httpAddr: "\UFFFFFFFF"'), "f: found an escape beyond Unicode"),
            (minimal(top="httpAddr: \x07"), "f, line 5: found the character U+0007, expected text in UTF-8"),
            (minimal("  <<: {logLevel: info}"), "f, line 2: raft.<<: found an unknown key, expected each setting by"),
            (minimal("  logLevel:\u00a0info"), "f, line 2: found a no-break space after a colon, expected an ordinary"),
            (minimal("\tlogLevel: info"), "f, line 2: found a tab, expected spaces"),
            (minimal("  \u00a0logLevel: info"), "'raft.\\xa0logLevel': found an unknown key"),
        ):
            message = str(self.assertRaises(ConfigurationError, parse_config, text, "f"))
            self.assertIn(expected, message)


class EmptySectionTests(SynchronousTestCase):
    """Sections that a template left empty."""

    def test_sections(self) -> None:
        """An empty section counts as absent."""
        for text in ("limits:\n  # maxKeyBytes: 4096\n", "limits: {}", "history: []"):
            self.assertEqual(parse_config(minimal(top=text), "f"), NodeConfig(node_id="n", data_dir="d"))

    def test_one_of_two(self) -> None:
        """An empty raft.join or raft.peers counts as absent if the other is set."""
        for empty in ("", "[]", "{}", "''"):
            config = parse_config(minimal(f"  join: {empty}\n  peers: {{n: 'h:1'}}"), "f")
            self.assertEqual((config.join, dict(config.peers)), ((), {"n": "h:1"}))
            config = parse_config(minimal(f"  join: ['h:1']\n  peers: {empty}"), "f")
            self.assertEqual((config.join, dict(config.peers)), (("h:1",), {}))

    def test_new_node(self) -> None:
        """A node without data and with nothing but an empty list of others does not found a cluster."""
        for raft in ("  join: []", "  peers: {}", "  peers:", "  join: ''\n  peers: {}"):
            message = str(self.assertRaises(ConfigurationError, parse_config, minimal(raft), "f"))
            self.assertIn(
                "expected the members of the cluster; for a cluster with only this node, remove the key", message
            )

    def test_node_with_data(self) -> None:
        """A node that has begun starts again, whatever became of the template."""
        folder = Path(self.mktemp())
        folder.mkdir()
        text = f"raft: {{nodeID: n, dataDir: {folder}, join: []}}"
        self.assertRaises(ConfigurationError, parse_config, text, "f")
        store_meta(LocalDisk(folder), Meta(cluster_id="c", node_id="n", incarnation="i"))
        self.assertEqual(parse_config(text, "f").join, ())


class VariableTests(SynchronousTestCase):
    """Environment variables in values."""

    def setUp(self) -> None:
        self.patch(os, "environ", {"NODE": "kv-0", "COUNT": "7", "FLAG": "true", "ODD": "$NODE, a: b"})

    def config(self, line: str) -> NodeConfig:
        """Return a configuration with one more line in the section ``raft``."""
        return parse_config(f"raft:\n  nodeID: ${{NODE}}\n  dataDir: /srv/$ODD\n  {line}", "f")

    def test_expanded(self) -> None:
        """Variables stand in texts, numbers, booleans, lists and mappings."""
        self.assertEqual(self.config("").node_id, "kv-0")
        self.assertEqual(self.config("maxSnapshots: ${COUNT}").max_snapshots, 7)
        self.assertTrue(self.config("leaseReads: '${FLAG}'").lease_reads)
        self.assertEqual(self.config("join: ['${NODE}.kv:1']").join, ("kv-0.kv:1",))
        self.assertEqual(self.config("peers: {kv-0: '$NODE:$COUNT'}").peers, {"kv-0": "kv-0:7"})

    def test_content_is_literal(self) -> None:
        """The content of a variable is neither parsed as YAML nor expanded again."""
        self.assertEqual(self.config("").data_dir, "/srv/$NODE, a: b")

    def test_refused(self) -> None:
        """An error names the line and the key, and the missing variable or the invalid content."""
        for line, expected in (
            ("join: ['${NO}:1']", "raft.join: found text '${NO}:1', expected the environment variable NO to have"),
            ("maxSnapshots: $FLAG", "raft.maxSnapshots: found text 'true', expected a whole number"),
            ("peers: {$NODE: 'a:1'}", "raft.peers: found text '$NODE', expected a name"),
            ("join: &loop [*loop]", "raft.join.0: found a list"),
        ):
            self.assertIn(f"f, line 4: {expected}", str(self.assertRaises(ConfigurationError, self.config, line)))


class PathTests(SynchronousTestCase):
    """Paths with ``~`` and environment variables."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.folder)
        self.patch(os, "environ", {"HOME": "/home/kv", "NODE": "n1", "EMPTY": ""})

    def config(self, path: str) -> NodeConfig:
        """Return a configuration whose directories are these."""
        return parse_config(f"raft:\n  nodeID: n\n  dataDir: '{path}'\n  archiveDir: '{path}'", "f")

    def test_expanded(self) -> None:
        """~, $NAME and ${NAME} are expanded, wherever the node is started from."""
        for path, expected in (
            ("~", "/home/kv"),
            ("~/data", "/home/kv/data"),
            ("$HOME/data/$NODE", "/home/kv/data/n1"),
            ("/srv/${NODE}_data", "/srv/n1_data"),
            ("~/$NODE", "/home/kv/n1"),
            ("~root/data", f"{pwd.getpwnam('root').pw_dir}/data"),
            ("/srv/$${NODE}", "/srv/${NODE}"),
            ("/srv/a~b$", "/srv/a~b$"),
        ):
            config = self.config(path)
            self.assertEqual((config.data_dir, config.archive_dir, config.warnings), (expected, expected, ()))

    def test_missing(self) -> None:
        """A variable without a value, an unknown user and typographic quotes are refused."""
        for path, remedy in (
            ("$NOWHERE/data", "the environment variable NOWHERE to have a value"),
            ("/srv/$EMPTY", "the environment variable EMPTY to have a value"),
            ("${NODE:-n}", "a variable such as ${NAME}"),
            ("~nobody.here/data", "the home directory of an existing user"),
            ("\u201c/srv/data\u201d", "a path in straight quotes"),
        ):
            message = str(self.assertRaises(ConfigurationError, self.config, path))
            self.assertIn(f"f, line 3: raft.dataDir: found text {path!r}, expected {remedy}", message)

    def test_existing(self) -> None:
        """B102: a directory with the unexpanded name is used, with a warning, since it holds data."""
        for path, expanded in (
            ("~/data", "/home/kv/data"),
            ("$HOME/data", "/home/kv/data"),
            ("${NOWHERE}", None),
            ("${NODE}", "n1"),
        ):
            Path(path).mkdir(parents=True)
            config = self.config(path)
            self.assertEqual((config.data_dir, config.archive_dir), (path, path))
            self.assertIn(f"raft.dataDir: the existing directory {self.folder}/{path} is used", config.warnings[0])
            self.assertEqual("move the directory there" in config.warnings[0], expanded is not None)
            self.assertEqual(len(config.warnings), 2)
        Path("plain").mkdir()
        self.assertEqual(self.config("plain").warnings, ())


class ClusterIdTests(SynchronousTestCase):
    """The id that the members of a new cluster agree on without asking."""

    def test_same_for_the_same_peers(self) -> None:
        """The id does not depend on the order of the peers. Clusters store it, so its value must never change."""
        self.assertEqual(cluster_id_of_peers({"a": "h:1", "b": "h:2"}), cluster_id_of_peers({"b": "h:2", "a": "h:1"}))
        self.assertEqual(cluster_id_of_peers({"a": "h:1", "b": "h:2"}), "a4231ce3fee026844b6496628b2b78c9")

    def test_other_for_other_peers(self) -> None:
        """Another name or address makes another cluster."""
        ids = [cluster_id_of_peers(peers) for peers in ({"a": "h:1"}, {"b": "h:1"}, {"a": "h:2"}, {})]
        self.assertEqual(len(set(ids)), 4)


class AddressTests(SynchronousTestCase):
    """Addresses in their several spellings."""

    def test_round_trip(self) -> None:
        """An address is written as it is read."""
        for text in (":8081", "localhost:1", "10.0.0.1:65535", "[::1]:80", "[fe80::1%eth0]:80", "a-b.example.:2"):
            self.assertEqual(str(Address.parse(text)), text)

    def test_loopback_and_wildcard(self) -> None:
        """The addresses that only this machine, or everybody, can reach are recognised."""
        loopback = ["localhost:1", "127.8.8.8:1", "[::1]:1", "127.x:1", "h:1", ":1"]
        self.assertEqual([Address.parse(t).is_loopback for t in loopback], [True, True, True, False, False, False])
        wildcard = [":1", "0.0.0.0:1", "[::]:1", "127.0.0.1:1"]
        self.assertEqual([Address.parse(t).is_wildcard for t in wildcard], [True, True, True, False])

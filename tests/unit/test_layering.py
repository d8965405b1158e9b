"""Which modules may import which others, as their import statements show."""

import ast
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import ClassVar

from twisted.trial.unittest import SynchronousTestCase

import raftkv
from raftkv.client.routing.route import Route
from tests import marks

PACKAGE = Path(raftkv.__file__).parent


def modules(folder: Path) -> Iterator[Path]:
    """Yield the source files below a folder."""
    assert folder.is_dir(), f"{folder} has moved; correct tests/unit/test_layering.py"
    return iter(sorted(folder.rglob("*.py")))


@cache
def parsed(path: Path) -> ast.Module:
    """Return the syntax tree of a file."""
    return ast.parse(path.read_text(), str(path))


def part_of(path: Path) -> str:
    """Return the part of the package that a file belongs to: its folder directly below ``raftkv``, or its own name."""
    first = path.relative_to(PACKAGE).parts[0]
    return first.removesuffix(".py")


def is_type_checking(node: ast.If) -> bool:
    """Return whether a branch is only for type checkers, so that it imports nothing when the program runs."""
    return isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"


def imports(node: ast.AST) -> Iterator[str]:
    """Yield every module that a piece of source imports when the program runs, also within functions."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            yield from (alias.name for alias in child.names)
        elif isinstance(child, ast.ImportFrom):
            if child.level:
                raise AssertionError(f"expected absolute imports, got a relative one in line {child.lineno}")
            module = child.module or ""
            # "from raftkv import errors" imports a module, "from raftkv.errors import NotLeader" a name.
            yield from ([f"{module}.{alias.name}" for alias in child.names] if module == "raftkv" else [module])
        elif isinstance(child, ast.If) and is_type_checking(child):
            for other in child.orelse:
                yield from imports(other)
        else:
            yield from imports(child)


@cache
def imported_by(path: Path) -> set[str]:
    """Return every module that a file imports."""
    return set(imports(parsed(path)))


class LayeringTests(SynchronousTestCase):
    """The dependencies between the parts of the package, as the architecture page describes them."""

    # The other parts that each part may import.
    PARTS: ClassVar[dict[str, set[str]]] = {
        "__init__": set(),
        "errors": set(),
        "common": set(),
        "monitoring": {"errors"},
        "config": {"common", "errors"},
        "transport": {"common", "errors", "config"},
        "raft": {"errors"},
        "kvstore": {"common", "errors"},
        "interfaces": {"errors", "raft"},
        "persistence": {"common", "errors", "config", "raft", "interfaces"},
        "snapshot": {"errors", "raft", "interfaces", "persistence"},
        "engine": {"common", "errors", "raft", "kvstore", "interfaces", "persistence", "snapshot"},
        "access": {"common", "errors", "monitoring", "config", "transport", "kvstore", "interfaces"},
        "protocols": {"errors", "monitoring", "config", "transport", "raft", "kvstore", "interfaces", "access"},
        "etcd": {"common", "errors", "monitoring", "config", "transport", "kvstore", "interfaces", "access"},
        "web": {"common", "errors", "monitoring", "config", "transport", "kvstore", "interfaces", "access", "etcd"},
        "membership": {"common", "errors", "monitoring", "config", "raft", "interfaces", "protocols"},
        "offline": {
            *("common", "errors", "config", "raft", "kvstore", "interfaces"),
            *("persistence", "snapshot", "engine", "access", "etcd"),
        },
        "server": {
            *("common", "errors", "monitoring", "config", "transport", "raft", "kvstore", "interfaces"),
            *("persistence", "snapshot", "engine", "access", "protocols", "etcd", "web", "membership", "offline"),
        },
        "daemon": {
            *("common", "errors", "monitoring", "config", "transport", "kvstore", "interfaces"),
            *("persistence", "engine", "access", "protocols", "web", "membership", "server"),
        },
        "client": {"common", "errors", "monitoring", "transport", "kvstore", "access", "protocols"},
        "cli": {
            *("common", "errors", "monitoring", "config", "transport", "kvstore"),
            *("persistence", "access", "protocols", "etcd", "offline", "daemon", "client"),
        },
    }

    # The libraries that the parts without I/O may import, besides the standard library without IMPURE.
    PURE: ClassVar[dict[str, set[str]]] = {"raft": set(), "web/http2": set(), "kvstore": {"msgpack", "crc32c"}}
    IMPURE: ClassVar[set[str]] = {"time", "random", "os", "socket", "threading", "asyncio", "datetime", "secrets"}

    # Top level: they may import every part, and no part imports them.
    TOP: ClassVar[set[str]] = {"tap", "embedding", "testing"}

    def test_parts(self) -> None:
        """Each part of the package imports only the parts that the table allows."""
        table = "PARTS in tests/unit/test_layering.py"
        for path in modules(PACKAGE):
            here = part_of(path)
            if here in self.TOP:
                continue
            self.assertIn(here, self.PARTS, f"add {here} to {table}")
            used = {name.split(".")[1] for name in imported_by(path) if name.startswith("raftkv.")}
            self.assertEqual(
                used - self.PARTS[here] - {here, "__version__"},
                set(),
                f"{path.relative_to(PACKAGE)} must not import these, unless you add them to {table}",
            )

    def test_layers_of_the_manual(self) -> None:
        """The diagram of the architecture page has every part, and no part may import one of a higher layer."""
        page = PACKAGE.parent / "docs" / "architecture.md"
        if not page.is_file():
            self.skipTest("the package is installed without its repository")
        layers = re.split(r"^\+.*\n", page.read_text().split("```")[1], flags=re.M)[1:-1]
        depth = {
            name: number for number, layer in enumerate(layers) for name in re.findall(r"  ?(\w+)(?= [ |])", layer)
        }
        self.assertEqual(
            {*self.PARTS, *self.TOP} - {"__init__", *depth},
            set(),
            "add these parts to the diagram in docs/architecture.md",
        )
        upward = {
            (part, used)
            for part, allowed in self.PARTS.items()
            for used in allowed & depth.keys()
            if depth[used] < depth[part]
        }
        self.assertEqual(upward, set(), "a part may import only lower layers of docs/architecture.md")

    @marks.long
    def test_commands_are_vocabulary(self) -> None:
        """Clients and servers use the formats of commands and results, and not the state machine."""
        vocabulary = {
            f"raftkv.kvstore.{name}"
            for name in (
                "commands",
                "command_checks",
                "command_table",
                "feature_levels",
                "read_results",
                "page_cache",
                "callers",
                "rights",
                "account_commands",
                "namespaces",
                "work_steps",  # reads of ranges run in steps
            )
        }
        for name in ("access/reads", "protocols", "client", "web", "daemon/workers", "cli"):
            for path in modules(PACKAGE / name):
                for node in ast.walk(parsed(path)):
                    if isinstance(node, ast.ImportFrom) and node.module == "raftkv.kvstore":
                        self.assertEqual([alias.name for alias in node.names], ["commands"], str(path))
                # Type checkers may import more, for the type of a state that is passed as an argument.
                used = {module for module in imported_by(path) if module.startswith("raftkv.kvstore.")}
                self.assertEqual(used - vocabulary, set(), str(path))

    @marks.long
    def test_one_authorization_point(self) -> None:
        """The ports get the store from the authorizer: none of them accepts the unchecked one."""
        for name in ("protocols", "etcd", "web", "daemon/workers"):
            for path in modules(PACKAGE / name):
                names = {node.name for node in ast.walk(parsed(path)) if isinstance(node, ast.alias)}
                self.assertEqual(names & {"IKeyValue", "Replica", "LocalAccounts"}, set(), str(path))

    @marks.long
    def test_generator_is_lean(self) -> None:
        """The load generator for raw sockets imports only the standard library, and no client."""
        for name in ("socket_load", "codecs", "generator_process", "measurements", "load"):
            path = PACKAGE / "cli" / "bench" / f"{name}.py"
            used = imported_by(path)
            foreign = {module.partition(".")[0] for module in used} - set(sys.stdlib_module_names)
            self.assertEqual(foreign - {"raftkv"}, set(), str(path))
            self.assertFalse([module for module in used if module.startswith("raftkv.client")], str(path))

    @marks.long
    def test_only_installed_code(self) -> None:
        """The package imports neither the benchmarks nor the tests with their simulator, which are not installed."""
        for path in modules(PACKAGE):
            self.assertFalse([name for name in imported_by(path) if name.startswith(("benchmarks", "tests"))], path)

    def test_ports_in_front(self) -> None:
        """Of ``server``, only ``client_ports`` knows the authorizer and HTTP."""
        for path in modules(PACKAGE / "server"):
            if path.name != "client_ports.py":
                used = [name for name in imported_by(path) if name.startswith(("raftkv.access", "raftkv.web"))]
                self.assertEqual(used, [], str(path))

    def test_no_cycles_of_parts(self) -> None:
        """The table has no cycle."""
        remaining = {name: set(below) & set(self.PARTS) for name, below in self.PARTS.items()}
        while remaining:
            lowest = {name for name, below in remaining.items() if not below & set(remaining)}
            self.assertTrue(lowest, f"PARTS in tests/unit/test_layering.py has a cycle among {sorted(remaining)}")
            for name in lowest:
                del remaining[name]

    @marks.long
    def test_no_cycles_of_modules(self) -> None:
        """No modules import each other, directly or through others, not even for type checkers."""
        names = {".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): path for path in modules(PACKAGE)}
        names = {name.removesuffix(".__init__"): path for name, path in names.items()}
        remaining = {}
        for name, path in names.items():
            used = set()
            for node in ast.walk(parsed(path)):
                if isinstance(node, ast.Import):
                    used.update(alias.name for alias in node.names)
                elif isinstance(node, ast.ImportFrom):
                    # "from raftkv.web import routes" imports a module, "from raftkv.errors import NotLeader" a name.
                    of_module = {f"{node.module}.{alias.name}" for alias in node.names}
                    used.update(of_module & names.keys() or {str(node.module)})
            remaining[name] = used - {name}
        while remaining:
            lowest = {name for name, used in remaining.items() if not used & remaining.keys()}
            self.assertTrue(lowest, f"a cycle among {sorted(remaining)}")
            for name in lowest:
                del remaining[name]

    @marks.long
    def test_parts_without_io(self) -> None:
        """The Raft core and the state machine import neither Twisted nor clocks, randomness, files or sockets (B40)."""
        for name, allowed in self.PURE.items():
            for path in modules(PACKAGE / name):
                outside = {module.partition(".")[0] for module in imported_by(path)} - {"raftkv"}
                foreign = {module for module in outside if module not in sys.stdlib_module_names}
                self.assertEqual(foreign - allowed, set(), f"{path.relative_to(PACKAGE)}")
                self.assertEqual(outside & self.IMPURE, set(), f"{path.relative_to(PACKAGE)}")

    @marks.long
    def test_global_reactor(self) -> None:
        """No module imports the global reactor while it is loaded, which would install one."""
        for path in modules(PACKAGE):
            for node in parsed(path).body:
                if isinstance(node, ast.ImportFrom) and node.module == "twisted.internet":
                    names = {alias.name for alias in node.names}
                    self.assertNotIn("reactor", names, f"{path.relative_to(PACKAGE)} imports the reactor at the top")

    @marks.long
    def test_top_level(self) -> None:
        """No part imports the entry points, or the fakes."""
        for path in modules(PACKAGE):
            if part_of(path) not in self.TOP:
                used = {name.split(".")[1] for name in imported_by(path) if name.startswith("raftkv.")}
                self.assertEqual(used & self.TOP, set(), str(path))

    def test_node_without_client(self) -> None:
        """No part of a node can import the client, so a patch of the client needs none of a node's release steps."""
        unread = {"daemon"}
        for name in self.TOP - {"testing"}:
            unread |= {each.split(".")[1] for each in imported_by(PACKAGE / f"{name}.py") if each.startswith("raftkv.")}
        reached: set[str] = set()
        while unread:
            reached.add(part := unread.pop())
            unread |= self.PARTS.get(part, set()) - reached
        self.assertIn("raft", reached)
        self.assertEqual(reached & {"client", "cli", "testing"}, set())

    @marks.long
    def test_short_functions(self) -> None:
        """No function has more than 100 lines: a longer one has stages that can be named."""
        for path in modules(PACKAGE):
            for node in ast.walk(parsed(path)):
                if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
                    self.assertLessEqual((node.end_lineno or 0) - node.lineno + 1, 100, f"{path}: {node.name}")

    @marks.long
    def test_ports_are_built_once(self) -> None:
        """Only ``client_ports`` builds the APIs, so that the simulator and the fakes run what a process runs."""
        built = re.compile(r"(?<!class )\b(?:Api|EtcdApi|Authorizer|RpcService)\(")
        self.assertEqual(
            [path.name for path in modules(PACKAGE) if built.search(path.read_text())], ["client_ports.py"]
        )

    @marks.long
    def test_contexts_are_built_once(self) -> None:
        """Only ``tls`` builds contexts, so that all parts accept the same files with each version of Python."""
        built = re.compile(
            r"SSLContext[()]|create_\w+_context\(|get_server_certificate|ssl=True|load_cert_chain"
            r"|load_verify_locations|verify_flags|CertificateOptions|optionsForClientTLS"
        )
        self.assertEqual([path.name for path in modules(PACKAGE) if built.search(path.read_text())], ["tls.py"])

    @marks.long
    def test_no_pickle(self) -> None:
        """No module imports a library that may execute received data (B72)."""
        for path in modules(PACKAGE):
            dangerous = {"pickle", "cPickle", "marshal", "shelve", "dill", "twisted.persisted", "twisted.spread"}
            used = {name for name in imported_by(path) if any(f"{name}.".startswith(f"{d}.") for d in dangerous)}
            self.assertEqual(used, set(), str(path))

    @marks.long
    def test_plugin_folder(self) -> None:
        """The folder of the plugin has no __init__.py, which would hide Twisted itself."""
        root = PACKAGE.parent / "twisted"
        if not root.is_dir():
            self.skipTest("the package is installed without its repository")
        self.assertEqual(list(root.rglob("__init__.py")), [])


class ClientLayerTests(SynchronousTestCase):
    """The order of the folders and loose modules in ``raftkv/client``."""

    # From the top. Each imports only those of later rows, and not its neighbours.
    LAYERS: ClassVar[list[set[str]]] = [
        {"__init__"},
        {"native"},  # it uses the runtime for Twisted
        {"sync", "aio", "deferred"},
        {"api"},
        {"recipes"},
        {"sending"},
        {"operations", "fences"},
        {"routing"},
        {"host"},
        {"validation"},
        {"requests"},
        {"model"},
        {"results"},
    ]
    DEPTH: ClassVar[dict[str, int]] = {name: depth for depth, names in enumerate(LAYERS) for name in names}

    def layer_of(self, path: Path) -> str:
        return path.relative_to(PACKAGE / "client").parts[0].removesuffix(".py")

    def test_places(self) -> None:
        """Each folder and each loose module has a place."""
        found = {self.layer_of(path) for path in modules(PACKAGE / "client")}
        self.assertEqual(
            found, set(self.DEPTH), "use a layer's folder, or correct LAYERS in tests/unit/test_layering.py"
        )

    def test_downward(self) -> None:
        """Imports point downward, also those for type checkers."""
        for path in modules(PACKAGE / "client"):
            here = self.layer_of(path)
            for node in ast.walk(parsed(path)):
                if isinstance(node, ast.Import | ast.ImportFrom):
                    prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                    for alias in node.names:
                        if found := re.match(r"raftkv\.client\b\.?(\w*)", prefix + alias.name):
                            used = found[1] if found[1] in self.DEPTH else "__init__"
                            if used != here and self.DEPTH[used] <= self.DEPTH.get(here, -1):
                                self.fail(f"{path}:{node.lineno}: {here} must not import {used}, which is not below it")


class RouteTests(SynchronousTestCase):
    """Only a client's ``Route`` and its two parts touch their tables."""

    def test_private_tables(self) -> None:
        """No public attribute is a table that a caller could change."""
        route = Route(["http://a:1"])
        for owner in route, route.members, route.comparison:
            tables = [name for name, value in vars(owner).items() if isinstance(value, dict | set | list)]
            self.assertEqual([name for name in tables if not name.startswith("_")], [], type(owner).__name__)

    def test_only_methods(self) -> None:
        """No module assigns to their attributes from outside, or uses a private one. Nor does the subclass use one."""
        private = {name for name in dir(Route(["http://a:1"])) if re.match("_[a-z]", name)}
        for path in *modules(PACKAGE / "client"), *modules(PACKAGE / "testing"):
            for node in ast.walk(parsed(path)):
                if not isinstance(node, ast.Attribute):
                    continue
                owner = getattr(node.value, "attr", None) or getattr(node.value, "id", "")
                if owner.lstrip("_") in ("route", "members", "comparison"):
                    is_allowed = isinstance(node.ctx, ast.Load) and not node.attr.startswith("_")
                else:
                    is_allowed = path.name != "discovered_route.py" or node.attr not in private
                if not is_allowed:
                    self.fail(f"{path}:{node.lineno} touches {node.attr}; give its owner a method")

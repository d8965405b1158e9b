"""The manual and the example configurations match the source."""

import ast
import dataclasses
import importlib.util
import re
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import SETTINGS, Limits, load_config
from raftkv.monitoring.alarms import ALARMS
from raftkv.web.metric_descriptions import METRICS

ROOT = Path(__file__).resolve().parents[2]
CONTRIBUTOR_PAGES = [ROOT / "CONTRIBUTING.md", ROOT / "RELEASING.md", *ROOT.glob("tests/*.md")]
PAGES = [
    ROOT / "README.md",
    *CONTRIBUTOR_PAGES,
    ROOT / "SECURITY.md",
    ROOT / "benchmarks" / "README.md",
    *ROOT.glob("docs/*.md"),
    *ROOT.glob("docs/decisions/*.md"),
    *ROOT.glob("tests/tools/*/*.md"),
]
BY_NAME = re.compile(
    r"(?:\binstall|\badd)(?: +-\S+)* +['\"]?raftkv(?:-client)?(?:\[|==|['\"`]|$)|`raftkv(?:-client)?\[", re.M
)


def prose(page: Path) -> str:
    """Return a page without its blocks of code."""
    return re.sub(r"(?s)```.*?```", "", page.read_text())


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub and Sphinx make of the headings of a page."""
    headings = re.findall(r"(?m)^#{1,3} (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def leads_to_page(link: str) -> bool:
    """Return whether a path below ``docs``, with or without an anchor, exists."""
    name, _, anchor = link.partition("#")
    return (ROOT / "docs" / name).exists() and (not anchor or anchor in anchors(ROOT / "docs" / name))


def shipped_texts() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each file that users get beside the manual."""
    files = [
        ROOT / "NEWS.rst",
        ROOT / "Makefile",
        *ROOT.glob("raftkv/**/*.py"),
        *ROOT.glob("raftkv/web/dashboard/*.js"),
    ]
    files += [path for folder in ("conf", "deploy", "newsfragments") for path in (ROOT / folder).rglob("*")]
    for path in filter(Path.is_file, files):
        yield str(path.relative_to(ROOT)), path.read_text(errors="replace")


def tables() -> ModuleType:
    """Return ``docs/tables.py``, which is not part of a package."""
    spec = importlib.util.spec_from_file_location("raftkv_docs_tables", ROOT / "docs" / "tables.py")
    if spec is None or spec.loader is None:
        raise AssertionError("docs/tables.py is gone")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def log_fields(path: Path) -> set[str]:
    """Return the names of the fields in the log events of a module."""
    methods = {"debug", "info", "warn", "warn_seldom", "error", "critical", "failure"}
    fields: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if not isinstance(node, ast.Call) or not node.args or not isinstance(node.args[0], ast.Constant):
            continue
        name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
        if name in methods or name == "ProgressLog":
            fields.update(re.findall(r"{(\w+)[}!:]", str(node.args[0].value)))
            fields.update(keyword.arg for keyword in node.keywords if keyword.arg not in (None, "subject", "seconds"))
    return fields


class ManualTests(SynchronousTestCase):
    """The pages of the manual."""

    def test_tables(self) -> None:
        """The pages have every setting, alarm, metric and example as in the source."""
        writer = tables()
        for name in writer.PAGES:
            if (ROOT / "docs" / name).read_text() != writer.updated(name):
                self.fail(f"docs/{name} is out of date; run .venv/bin/python docs/tables.py")
        self.assertIn((ROOT / "docs/examples/counters.py").read_text(), writer.updated("examples.md"))
        page = (ROOT / "docs" / "configuration.md").read_text()
        for setting in SETTINGS:
            self.assertTrue(f"| `{setting.key}` |" in page, f"docs/tables.py must write a row for {setting.key}")

    def test_rows_of_upgrading(self) -> None:
        """Each fragment for the table "Upgrading" has a group of the template, which would omit it otherwise."""
        folder = ROOT / "newsfragments"
        groups = "|".join(re.findall(r'(?m)^    "(\w+)": ', (folder / "template.rst").read_text()))
        for path in folder.glob("*.upgrade"):
            self.assertRegex(
                path.read_text(),
                rf"\A({groups}): .+\n(\n(.+\n)+){{2}}\Z",
                f"{path.name} needs three paragraphs: 'GROUP: SUBJECT', what a user sees, and what to do",
            )

    def test_plain_markdown(self) -> None:
        """No page has a link without text, or a directive, role or label that only Sphinx understands."""
        for page in PAGES:
            self.assertNotRegex(page.read_text(), r"(?m)\[\]\(|^ *(```\{|:::)|^\(.*\)=$|\{\w+:\w+\}`", page.name)

    def test_links(self) -> None:
        """Each link leads to a file that exists, and to a heading of it."""
        broken = []
        for page in PAGES:
            for name, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose(page)):
                target = page.parent / name if name else page
                if not target.exists() or (anchor and anchor not in anchors(target)):
                    broken.append(f"{page.relative_to(ROOT)}: {name}#{anchor}")
        self.assertEqual(broken, [], "correct these links, each in the page before its colon")

    def test_indexes(self) -> None:
        """The index of each folder lists all of its pages, or leaves them to its page on the internals."""
        for index in (ROOT / "docs").rglob("index.md"):
            listed = "".join(page.read_text() for page in (index, *index.parent.glob("internals.md")))
            for page in {*index.parent.glob("*.md"), *index.parent.glob("*.rst")} - {index}:
                if f"]({page.name})" not in listed.replace("../NEWS.rst", "news.rst"):
                    self.fail(f"add a link to {page.name} to {index.relative_to(ROOT)}")

    def test_pages_that_files_name(self) -> None:
        """Messages, alarms, docstrings and the files for deployments name only pages and headings that exist."""
        headings = {each for page in ROOT.glob("docs/*.md") for each in re.findall(r"(?m)^#+ (.*)", prose(page))}
        links = [(alarm.name, alarm.page) for alarm in ALARMS]
        titles = []
        for name, text in shipped_texts():
            links += [(name, link) for link in re.findall(r"\bdocs/([\w/-]+\.(?:md|rst)(?:#[\w-]+)?)", text)]
            titles += [(name, title) for title in re.findall(r"'([^'\n]+)' in the manual", text)]
        self.assertIn(("conf/node1.yaml", "configuration.md"), links)
        self.assertIn(("raftkv/offline/local_founding.py", "Two histories"), titles)
        remedy = "correct the page or heading that each of these files, or alarms of raftkv/monitoring/alarms.py, names"
        self.assertEqual([(name, link) for name, link in links if not leads_to_page(link)], [], remedy)
        self.assertEqual([(name, title) for name, title in titles if title not in headings], [], remedy)

    def test_named_settings(self) -> None:
        """The settings that the pages name exist."""
        keys = {setting.key for setting in SETTINGS}
        sections = "|".join({key.partition(".")[0] for key in keys if "." in key})
        for page in ROOT.glob("docs/*.md"):
            named = set(re.findall(rf"`((?:{sections})\.\w+)[`:]", prose(page)))
            self.assertEqual(
                named - keys - {"tls.crt", "tls.key"}, set(), f"correct these settings in docs/{page.name}"
            )

    def test_every_limit_is_kept(self) -> None:
        """Each limit is used somewhere in the package."""
        source = "".join(
            path.read_text() for path in (ROOT / "raftkv").rglob("*.py") if "config" not in path.relative_to(ROOT).parts
        )
        for entry in dataclasses.fields(Limits):
            if not re.search(rf"limits\.(max_)?{entry.name.removeprefix('max_')}\b", source):
                self.fail(f"no code reads limits.{entry.name}; use it, or remove it from raftkv/config/node_config.py")

    def test_log_fields(self) -> None:
        """The log events have the fields that CONTRIBUTING.md lists, and no others."""
        section = (ROOT / "CONTRIBUTING.md").read_text().partition("### Fields of log events")[2].partition("\n## ")[0]
        listed = {name for row in re.findall(r"^\| (`.*?) \|", section, re.M) for name in re.findall(r"`(\w+)`", row)}
        used = set().union(*(log_fields(path) for path in (ROOT / "raftkv").rglob("*.py")))
        used.add("suppressed")  # which RateLimitedLog adds to the format
        self.assertEqual(listed, used, "use a field of 'Fields of log events' in CONTRIBUTING.md, or change that table")

    def test_paths_exist(self) -> None:
        """Files and folders of the source that the manual names exist, but for the built manual."""
        pages = [
            ROOT / "README.md",
            *CONTRIBUTOR_PAGES,
            *(ROOT / "docs").glob("*.*"),
            *(ROOT / "docs").glob("*/*.md"),
        ]
        for page in pages:
            for path in re.findall(
                r"`((?:raftkv|tests|benchmarks|conf|deploy|docs|twisted)/[\w./-]+)`", page.read_text()
            ):
                if not (ROOT / path).exists() and path != "docs/_build":
                    self.fail(f"{path} does not exist; correct it in {page.relative_to(ROOT)}")

    def test_every_bug_has_a_test(self) -> None:
        """The page of known failures has each number once, in order, and a test names each."""
        numbers = re.findall(r"^\| B([0-9]+) \|", (ROOT / "tests" / "bugs.md").read_text(), re.MULTILINE)
        self.assertEqual(numbers, sorted({*numbers, *map(str, range(1, 73))}, key=int), "sort tests/bugs.md")
        tests = "".join(
            path.read_text()
            for path in (ROOT / "tests").rglob("*")
            if path.suffix in (".py", ".txt") and "mutants" not in path.relative_to(ROOT).parts
        )
        named = set(re.findall(r"(?<!field-)\bB([0-9]{1,3})\b", tests))
        self.assertEqual(set(numbers) - named, set(), "name each of these rows of tests/bugs.md in a test's docstring")

    def test_no_installation_by_name(self) -> None:
        """No page installs a distribution by its name, which anyone can take until the owner has published."""
        pages = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("deploy/*/README.md")]
        found = [(page.name, command) for page in pages for command in BY_NAME.findall(page.read_text())]
        self.assertEqual(found, [], "let these pages install from a checkout or a wheel")
        for text in ("$ pip install raftkv\n", "`uv add raftkv-client`", "needs `raftkv-client[twisted]`"):
            self.assertRegex(text, BY_NAME)

    def test_metrics_of_alerts(self) -> None:
        """The alert rules use only metrics that exist."""
        path = "deploy/prometheus/alerts.yml"
        used = {
            name.removesuffix("_bucket") for name in re.findall(r"\b(?:raftkv|process)_\w+", (ROOT / path).read_text())
        }
        self.assertEqual(used - set(METRICS), set(), f"correct {path}, or add to raftkv/web/metric_descriptions.py")


class ExampleTests(SynchronousTestCase):
    """The configurations in ``conf``."""

    def test_cluster(self) -> None:
        """The three nodes have the same members, and different ports and directories."""
        configs = [load_config(str(ROOT / "conf" / f"node{number}.yaml")) for number in (1, 2, 3)]
        self.assertEqual(len({tuple(config.peers.items()) for config in configs}), 1)
        for config in configs:
            self.assertEqual(config.peers[config.node_id], config.raft_advertised_addr)
        listeners = [
            address for config in configs for address in (config.rpc_addr, config.http_addr, config.raft_bind_addr)
        ]
        self.assertEqual(len(set(listeners)), 9)
        self.assertTrue(all(address.is_loopback for address in listeners))
        self.assertEqual(len({config.data_dir for config in configs}), 3)

    def test_single(self) -> None:
        """The single node is a cluster of one."""
        self.assertTrue(load_config(str(ROOT / "conf" / "single.yaml")).is_alone)

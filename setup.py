"""The description for package indexes: the parts of the README that need no clone. The rest is in ``setup.cfg``.

The links lead to the repository at ``url`` in the section ``metadata`` of ``setup.cfg``. Without one, only their text
is left.
"""

import re
from configparser import ConfigParser
from pathlib import Path
from tempfile import TemporaryDirectory

from setuptools import setup

HERE = Path(__file__).parent
RELATIVE_LINK = re.compile(r"(!?)\[([^]]*)\]\((?!https?:)([^)]*)\)")
#: The sections of the README that ``START`` and ``END`` replace.
CLONE_SECTIONS = ("## Run a node", "## Documentation")
START = """
It needs Linux and Python 3.15 or 3.14. After the installation, this starts three nodes in any folder, until Ctrl-C:

```console
$ raftkv cluster
```

In another terminal:

```console
$ raftkv set greeting hello
revision 1
$ raftkv get greeting
hello
```

Every node answers over HTTP, and has a dashboard, such as <http://localhost:8080/>.

"""
END = """## Documentation

The source archive has [the manual](docs/index.md) in `docs/`, the [release notes](NEWS.rst) in `NEWS.rst`, example
configurations in `conf/`, and files for systemd, containers and monitoring in `deploy/`.
`raftkv --help` lists the commands.
"""


def without_clone(readme: str) -> str:
    """Return the README for a reader who has installed a wheel."""
    first, *sections = re.split(r"(?m)^(?=## )", readme)
    title, summary, *_ = first.split("\n\n")
    kept = [section.replace(".venv/bin/", "") for section in sections if not section.startswith(CLONE_SECTIONS)]
    return "".join([f"{title}\n\n{summary}\n", START, *kept, END])


def description(readme: str, url: str) -> str:
    """Return the README without relative links.

    :param url: of the repository; may be empty.
    """

    def absolute(link: re.Match[str]) -> str:
        image, text, path = link.groups()
        if url:
            return f"{image}[{text}]({url}/{'raw' if image else 'blob'}/main/{path})"
        return "" if image else text

    return RELATIVE_LINK.sub(absolute, readme)


if __name__ == "__main__":
    settings = ConfigParser()
    settings.read(HERE / "setup.cfg", encoding="utf-8")
    address = settings.get("metadata", "url", fallback="")
    text = description(without_clone((HERE / "README.md").read_text(encoding="utf-8")), address)
    # The default folder, build/, outlasts an installation, and the next one would include modules that are gone.
    with TemporaryDirectory() as build:
        setup(long_description=text, options={"build": {"build_base": build}})

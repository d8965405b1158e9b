"""The description for package indexes: the README with absolute links. The rest is in ``setup.cfg``.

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
    text = description((HERE / "README.md").read_text(encoding="utf-8"), address)
    # The default folder, build/, outlasts an installation, and the next one would include modules that are gone.
    with TemporaryDirectory() as build:
        setup(long_description=text, options={"build": {"build_base": build}})

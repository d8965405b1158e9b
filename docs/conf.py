"""Configuration of Sphinx: the manual is Markdown (MyST) and reStructuredText, warnings are errors."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from sphinx.application import Sphinx

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from raftkv import __version__

project = "raftkv"
author = "The raftkv contributors"
copyright = "2026, the raftkv contributors"
version = release = __version__

extensions = ["myst_parser", "sphinx.ext.autodoc"]
source_suffix = {".md": "markdown", ".rst": "restructuredtext"}
exclude_patterns = ["_build"]
html_theme = "furo"
html_title = f"raftkv {release}"
html_static_path = ["_static"]
html_css_files = ["manual.css"]

myst_heading_anchors = 3

autodoc_member_order = "bysource"
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"
autodoc_preserve_defaults = True
toc_object_entries_show_parents = "hide"


def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Make the navigation from the links of each index, so that the pages need no syntax beyond plain Markdown.

    Links to a heading are shortcuts, and stay out of it.
    """
    if Path(name).name not in ("index", "internals"):
        return
    for section in source[0].split("\n## "):
        pages = "\n".join(re.findall(r"\]\(([\w/-]+)\.(?:md|rst)\)", section))
        caption = "" if section.startswith("# ") else f":caption: {section.splitlines()[0]}\n"
        if pages:
            source[0] += f"\n```{{toctree}}\n:hidden:\n{caption}\n{pages}\n```\n"


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)

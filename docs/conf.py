"""Configuration of Sphinx: the manual is Markdown (MyST) and reStructuredText, warnings are errors."""

import inspect
import pydoc
import re
import sys
from annotationlib import Format, get_annotations
from pathlib import Path
from typing import Any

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
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))

myst_heading_anchors = 3

autodoc_mock_imports = ["pytest"]  # only its decorators are needed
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


def link_release_notes(app: Sphinx, name: str, source: list[str]) -> None:
    """Pages link to ``NEWS.rst``, which can be read without a build. In the manual, a page includes it."""
    source[0] = source[0].replace("](../NEWS.rst)", "](news.rst)")


def quote_annotations(app: Sphinx, member: Any, is_bound: bool) -> None:
    """Replace a function's annotations by their source text, as ``help()`` shows them."""
    member = getattr(member, "__func__", member)
    if not inspect.isfunction(member):
        return
    signature = inspect.signature(member, annotation_format=Format.STRING)  # Sphinx may have stored one with values
    member.__annotations__ = written = get_annotations(member, format=Format.STRING)
    parameters = [each.replace(annotation=written.get(name, each.empty)) for name, each in signature.parameters.items()]
    result = signature.return_annotation
    member.__signature__ = signature.replace(
        parameters=parameters, return_annotation=result if isinstance(result, str) else written.get("return", result)
    )


def add_return_type(app: Sphinx, kind: str, name: str, member: Any, options: object, lines: list[str]) -> None:
    """Show the return type of each function as ``help()`` does.

    For a client's method, Sphinx would take that of the shared coroutine, and could link to another flavour's ``Lock``.
    """
    if not inspect.isroutine(member):
        return
    if not isinstance(result := inspect.signature(member, annotation_format=Format.STRING).return_annotation, str):
        return
    module = inspect.getmodule(pydoc.locate(name.rpartition(".")[0]))

    def full_name(word: re.Match[str]) -> str:
        found = getattr(module, word[0], None)
        return f"~{found.__module__}.{found.__name__}" if inspect.isclass(found) else word[0]

    shown = re.sub(r"\w+", full_name, result)
    place = next((number for number, line in enumerate(lines) if line.startswith(":return")), len(lines))
    lines[place:place] = ["", f":rtype: {shown}", ""]  # in another list of fields, Sphinx would add a second type


def setup(app: Sphinx) -> None:
    app.connect("autodoc-before-process-signature", quote_annotations)
    app.connect("autodoc-process-docstring", add_return_type)
    app.connect("source-read", link_release_notes)
    app.connect("source-read", add_navigation)

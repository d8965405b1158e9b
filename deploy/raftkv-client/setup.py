"""The distribution ``raftkv-client``: the HTTP clients of the repository's source, without the server's requirements.

Its version, its URL and the bounds of its requirements are those of ``raftkv``. In a checkout, the source is two
folders up. The source archive has a copy of it beside this file.
"""

import re
from configparser import ConfigParser
from pathlib import Path
from tempfile import TemporaryDirectory

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

COPIED_SETTINGS = Path("raftkv.cfg")  # raftkv's setup.cfg in the source archive; under its own name it would apply
ROOT, SETTINGS = (Path(), COPIED_SETTINGS) if COPIED_SETTINGS.exists() else (Path("../.."), Path("../../setup.cfg"))
PACKAGES = ["raftkv", "raftkv.client*", "raftkv.common*", "raftkv.testing"]
#: The client's modules in the packages that it shares with the server.
MODULES = {
    "raftkv": {"__init__", "errors"},
    "raftkv.testing": {
        "__init__",
        "fork_server",
        "process_cluster",
        "pytest_plugin",
        "pytest_redirection",
        "pytest_requests",
        "real_time",
        "temporary_cluster",
    },
}
SHARED_CLASSIFIER = re.compile("Development Status|Framework|Programming Language|Typing")
CLASSIFIERS = [
    "Framework :: AsyncIO",
    "Framework :: Pytest",
    "Intended Audience :: Developers",
    "Operating System :: OS Independent",
    "Topic :: Database :: Front-Ends",
]

settings = ConfigParser()
settings.read(SETTINGS, encoding="utf-8")
requirements = {line.partition(">=")[0]: line for line in settings["options"]["install_requires"].split()}
classifiers = settings["metadata"]["classifiers"].strip().splitlines()


class BuildClient(build_py):
    """Leaves out the server's modules."""

    def find_package_modules(self, package, package_dir):
        found = super().find_package_modules(package, package_dir)
        return [module for module in found if package not in MODULES or module[1] in MODULES[package]]


class ArchiveClient(sdist):
    """Copies the files from outside this folder into the source archive."""

    def make_release_tree(self, base_dir, files):
        outside = [name for name in files if name.startswith("..")]
        super().make_release_tree(base_dir, [name for name in files if name not in outside])
        for name in outside:
            target = Path(base_dir, Path(name).relative_to(ROOT))
            self.mkpath(str(target.parent))
            self.copy_file(name, str(target))
        self.copy_file(str(SETTINGS), str(base_dir / COPIED_SETTINGS))


with TemporaryDirectory() as build:  # build/ may have modules of an older version
    setup(
        name="raftkv-client",
        version=re.search(r'__version__ = "(.*)"', (ROOT / "raftkv/__init__.py").read_text(encoding="utf-8"))[1],
        description="The Python client of raftkv: blocking, for asyncio, and for Twisted",
        long_description=Path("README.md").read_text(encoding="utf-8"),
        long_description_content_type="text/markdown",
        url=settings["metadata"].get("url"),
        classifiers=[*filter(SHARED_CLASSIFIER.match, classifiers), *CLASSIFIERS],
        license=settings["metadata"]["license"],
        license_files=["LICENSE"],
        python_requires=settings["options"]["python_requires"],
        package_dir={"raftkv": (ROOT / "raftkv").as_posix()},
        packages=find_packages(ROOT, include=PACKAGES, exclude=["*.native"]),
        package_data={"raftkv": ["py.typed"]},
        install_requires=[requirements["httptools"], requirements["msgspec"]],
        extras_require={"twisted": [requirements["twisted"], requirements["treq"]], "dns": [requirements["dnspython"]]},
        # Equal to raftkv's entry, so that pytest loads the plugin once if both are installed.
        entry_points={"pytest11": [settings["options.entry_points"]["pytest11"].strip()]},
        cmdclass={"build_py": BuildClient, "sdist": ArchiveClient},
        options={"build": {"build_base": build}},
    )

"""The distribution ``raftkv-client``: the HTTP clients of the repository's source, without the server's requirements.

It is built in a checkout, as a wheel. Its version and the bounds of its requirements are those of ``raftkv``.
"""

import re
from configparser import ConfigParser
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parents[2]
TOP_MODULES = {"__init__", "errors", "key_text", "node_urls", "tls"}

settings = ConfigParser()
settings.read(ROOT / "setup.cfg", encoding="utf-8")
requirements = {line.partition(">=")[0]: line for line in settings["options"]["install_requires"].split()}


class BuildClient(build_py):
    """Leaves out the server's modules in the top package."""

    def find_package_modules(self, package, package_dir):
        found = super().find_package_modules(package, package_dir)
        return [module for module in found if package != "raftkv" or module[1] in TOP_MODULES]


setup(
    name="raftkv-client",
    version=re.search(r'__version__ = "(.*)"', (ROOT / "raftkv/__init__.py").read_text(encoding="utf-8"))[1],
    description="The Python client of raftkv: blocking, for asyncio, and for Twisted",
    license=settings["metadata"]["license"],
    python_requires=settings["options"]["python_requires"],
    package_dir={"raftkv": "../../raftkv"},
    packages=find_packages(ROOT, include=["raftkv", "raftkv.client*", "raftkv.discovery"], exclude=["*.native"]),
    package_data={"raftkv": ["py.typed"]},
    install_requires=[requirements["h11"], requirements["orjson"]],
    extras_require={"twisted": [requirements["twisted"], requirements["treq"]], "dns": [requirements["dnspython"]]},
    cmdclass={"build_py": BuildClient},
)

"""Write the conda packages of a bundle again, with their newest versions; ``make upgrade`` runs this."""

import asyncio
import sys
from pathlib import Path

from rattler import BuildString, GenericVirtualPackage, PackageName, Version, solve

from raftkv.cli.bundle.bundle_file import ARCHITECTURES, GLIBC
from raftkv.cli.bundle.python_runtime import CHANNEL, SUBDIRS

ROOT = Path(__file__).parents[2]
PINS = ROOT / "raftkv/cli/bundle/conda.txt"
#: Python's package requires these, and a node does not. Any other requirement is pinned, also a new one.
UNUSED = {
    *("_openmp_mutex", "libgomp", "ld_impl_linux-64", "ld_impl_linux-aarch64", "python_abi"),
    *("ca-certificates", "tzdata"),  # the system's are used
    *("libpython", "libuuid", "ncurses", "tk"),
}


async def pins(architecture: str) -> list[str]:
    """Return the lines for an architecture."""
    python = (ROOT / ".python-version").read_text().strip()
    system = {"__glibc": GLIBC, "__linux": "4.18", "__unix": "0"}
    records = await solve(
        [CHANNEL],
        # The wheels of rocksdict and protobuf need libstdc++, which a minimal system lacks.
        [f"python {python}.* *_cp{python.replace('.', '')}", "libstdcxx"],
        constraints=["icu <0"],  # some builds of SQLite need it, and it has 40 MB
        platforms=[SUBDIRS[architecture], "noarch"],
        virtual_packages=[
            GenericVirtualPackage(PackageName(n), Version(v), BuildString("0")) for n, v in system.items()
        ],
    )
    used = [each for each in records if each.name.normalized not in UNUSED]
    return sorted(f"{architecture} {each.subdir}/{each.file_name} {each.sha256.hex()}\n" for each in used)


def main(path: Path) -> None:
    lines = [line for architecture in ARCHITECTURES for line in asyncio.run(pins(architecture))]
    title = f'# Written by "make upgrade": architecture, file in the channel {CHANNEL}, SHA-256.\n'
    path.write_text("".join([title, *lines]))


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else PINS)

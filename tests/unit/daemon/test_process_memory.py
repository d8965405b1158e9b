"""The memory limit and the use of a real process."""

import mmap
import platform
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon.process_memory import ProcessMemory

MIB = 1024 * 1024


class LimitTests(SynchronousTestCase):
    def limit(self, cgroup, mount, files):
        return self.gauge(cgroup, mount, files).limit_bytes()

    def gauge(self, cgroup, mount, files, **options):
        """Return a gauge on a machine of 1,024,000 bytes. ``{}`` in the mount stands for its folder."""
        root = Path(self.mktemp()).resolve()
        folder = str(root / "the cgroups").replace(" ", r"\040")
        contents = {
            "meminfo": "MemTotal:    1000 kB\n",
            "self/cgroup": cgroup,
            "self/mountinfo": f"1 0 0:1 / / rw - ext4 /dev/a rw\n2 1 0:2 {mount.format(folder)}\n",
            **{f"the cgroups/{name}": f"{text}\n" for name, text in files.items()},
        }
        for name, text in contents.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        return ProcessMemory(str(root), **options)

    def test_version_2(self):
        """The lowest of the cgroup, its parents and the machine counts."""
        mount = "/ {} ro shared:9 - cgroup2 cgroup2 rw,nsdelegate"
        for own, parent, expected in ((500, "max", 500), ("max", 600, 600), (700, 600, 600), ("max", 10**9, 1024000)):
            files = {"a/b:c/memory.max": own, "a/memory.max": parent, "a/other/memory.max": 1}
            self.assertEqual(self.limit("0::/a/b:c\n", mount, files), expected)
        self.assertEqual(self.limit("0::/\n", mount, {"memory.max": 400}), 400)

    def test_high(self):
        """The lowest ``memory.high`` of the cgroup and its parents is a limit of its own."""
        for own, parent, expected in ((150, "max", 150), (300, 200, 200), ("max", "max", 0)):
            files = {"a/b/memory.high": own, "a/memory.high": parent, "a/b/memory.max": 1000}
            gauge = self.gauge("0::/a/b\n", "/ {} rw - cgroup2 cgroup2 rw", files)
            self.assertEqual((gauge.limit_bytes(), gauge.high_bytes()), (1000, expected))

    def test_shared(self):
        """Nodes that share a machine or a cgroup each get an equal part of both limits."""
        gauge = self.gauge("0::/\n", "/ {} rw - cgroup2 cgroup2 rw", {"memory.high": 400}, shared_by=4)
        self.assertEqual((gauge.limit_bytes(), gauge.high_bytes()), (256_000, 100))

    def test_version_1(self):
        """A container sees only its own folder, which also has the limit of its parents."""
        cgroup, mount = "5:cpu:/x\n4:memory:/docker/a\n0::/\n", "/docker/a {} rw - cgroup cgroup rw,memory"
        self.assertEqual(self.limit(cgroup, mount, {"memory.limit_in_bytes": 500}), 500)
        files = {"memory.limit_in_bytes": 2**63 - 4096, "memory.stat": "rss 1\nhierarchical_memory_limit 600"}
        self.assertEqual(self.limit(cgroup, mount, files), 600)
        self.assertEqual(self.limit("4:memory:/elsewhere\n", mount, files), 1024000)

    def test_other_system(self):
        """Without /proc, nothing is known."""
        memory = ProcessMemory(self.mktemp())
        self.assertEqual((memory.limit_bytes(), memory.own_bytes(), memory.children_bytes()), (0, 0, 0))


class UseTests(SynchronousTestCase):
    if platform.libc_ver()[0] != "glibc":
        skip = "needs Linux with glibc"

    def setUp(self):
        self.memory = ProcessMemory()

    def test_mapped_files(self):
        """The pages of a mapped file do not count, and others do."""
        before = self.memory.own_bytes()
        with open(self.mktemp(), "w+b") as file:
            file.truncate(40 * MIB)
            with mmap.mmap(file.fileno(), 0) as mapped, mmap.mmap(-1, 20 * MIB, mmap.MAP_PRIVATE) as own:
                own[:: mmap.PAGESIZE] = mapped[:: 2 * mmap.PAGESIZE]
                self.assertApproximates(self.memory.own_bytes() - before, 20 * MIB, 8 * MIB)

    def test_children(self):
        """A child process counts while it runs."""
        before = self.memory.children_bytes()
        program = f"import sys; kept = b'x' * {40 * MIB}; print(flush=True); sys.stdin.read()"
        with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
            child.stdout.readline()
            self.assertApproximates(self.memory.children_bytes() - before, 50 * MIB, 10 * MIB)

    def test_large_blocks_of_threads(self):
        """After a trim, a thread does not keep the large blocks that it frees, as it does to hash a password."""
        program = f"""if True:
            import threading
            from raftkv.daemon.process_memory import ProcessMemory
            memory = ProcessMemory()
            memory.trim()
            before = memory.own_bytes()
            thread = threading.Thread(target=lambda: [len(b"x" * size) for size in [{20 * MIB}] * 3])
            thread.start()
            thread.join()
            memory.trim()
            print(memory.own_bytes() - before)"""
        self.assertLess(int(subprocess.check_output([sys.executable, "-c", program])), 8 * MIB)

    def test_reused_blocks(self):
        """The copies of a large response cause no page faults once the process keeps large blocks."""
        program = f"""if True:
            from resource import RUSAGE_SELF, getrusage
            from raftkv.daemon.process_memory import keep_large_blocks
            keep_large_blocks()
            for _ in range(3):
                before = getrusage(RUSAGE_SELF).ru_minflt
                len([b"x" * size for size in [{MIB}] * 5])
            print(getrusage(RUSAGE_SELF).ru_minflt - before)"""
        self.assertLess(int(subprocess.check_output([sys.executable, "-c", program])), 50)

    def test_scattered_objects(self):
        """Freed objects between others stay in the process, and are reported as reusable."""
        for size_bytes in (400, 1500):  # for each of the two allocators
            kept = [b"x" * size_bytes for _ in range(80 * MIB // size_bytes)]
            before = self.memory.trim()
            del kept[::2]
            self.assertApproximates(self.memory.trim() - before, 40 * MIB, 15 * MIB)
            kept.clear()

"""The node's unit under ``MemoryMax``, in QEMU with software emulation. Only ``make systemd`` runs it.

It needs a kernel of its own: on a host with cgroup v1, systemd-nspawn mounts the memory controller read-only, and
systemd ignores the limit. A container installs the node, and its files become the disk of the emulated machine.
"""

import subprocess
import tempfile
from pathlib import Path

from tests.support.bundles import bundle
from tests.support.machines.containers import HOSTS, MachinesTestCase
from tests.support.machines.deployed_cluster import CURL
from tests.support.machines.machine_image import BASE, first_layer, overlay, program_layer, workspace

CHECK = rf"""#!/bin/bash
exec > /dev/console 2>&1
set -Eeuxo pipefail
trap 'tail -c 2000 out || true; journalctl --no-pager -n 60' ERR
cd /root
raftkv() {{ sudo -u raftkv env RAFTKV_ADDRESSES=unix:/var/lib/raftkv/control.sock /opt/raftkv/bin/raftkv "$@"; }}
put() {{ {CURL} --fail-with-body --fail-early -T value "localhost/v1/kv/$1" > out; }}
fails_with() {{ status=0; "${{@:2}}" || status=$?; [ $status = $1 ]; }}
wait_for() {{ for _ in $(seq 90); do "$@" && return; sleep 2; done; false; }}

systemctl set-property raftkv MemoryMax=128M
timeout 60 systemctl start raftkv
head -c 1000000 /dev/urandom > value
fails_with 22 put 'fill/[1-200]'
grep -Pzq '(?s)"fill/20".*"disk_full".*memory' out
{CURL} localhost/v1/status > out
grep -Eq '"memory_limit_bytes": ?{128 * 1024 * 1024}\b' out
grep -Pzq '"alarms": ?\[[^]]*"memory_nearly_full"' out  # memory_full can end when buffers are freed
fails_with 1 raftkv doctor > out
grep -v '^ok' out | grep memory
systemctl start raftkv-backup

systemctl kill -s KILL raftkv
sleep 5
wait_for {CURL} --fail localhost/health/ready
raftkv get fill/20 | cmp - value
fails_with 22 put 'fill/more[1-200]'
grep -q disk_full out

raftkv delete --prefix fill/
raftkv compact --keep 1
wait_for put again
grep -x 'oom_kill 0' /proc/vmstat
echo PASSED
"""
KERNEL = """
apt-get download -qq $(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p')
dpkg -x *.deb kernel
"""
QEMU = (
    "exec qemu-system-x86_64 -accel tcg -cpu Westmere,+rdrand -m 2560 -no-reboot -nodefaults -nic none -display none "
    # The guest's clock counts instructions, so that slow emulation does not end its time limits.
    "-icount shift=0 -serial stdio "
    # The kernel has the driver of NVMe built in. With fixed addresses, QEMU translates Python only once.
    "-drive id=disk,if=none,format=raw,file=image -device nvme,drive=disk,serial=1 -kernel kernel/boot/vmlinuz-* "
    "-append 'root=/dev/nvme0n1 rw console=ttyS0 quiet panic=-1 norandmaps mitigations=off systemd.run=/root/check'"
)


class MemoryMaxTests(MachinesTestCase):
    """A cluster of one. ``console.out`` is the transcript of the emulated machine."""

    def test_memory(self) -> None:
        """Writes are refused before the kernel kills the node, also after a crash, until a delete."""
        self.layers = [program_layer(bundle())]
        self.boot(HOSTS[0])
        self.shell(f"raftkv init {HOSTS[0]}", f"raftkv deploy {bundle().path}")
        self.on(HOSTS[0], "sed -i 's/.* node1.example/127.0.0.1 node1.example/' /etc/hosts")
        machine = self.machines[HOSTS[0]]
        machine.shut_down()
        (machine.disk / "root").mkdir(exist_ok=True)
        (machine.disk / "root/check").write_text(CHECK)
        (machine.disk / "root/check").chmod(0o755)

        folder = Path(tempfile.mkdtemp(dir=workspace()))
        mount = overlay(
            folder / "top", [machine.disk, *self.layers, first_layer(has_python=False), BASE], folder / "root"
        )
        script = "\n".join([KERNEL, mount, "mke2fs -qt ext4 -d root image 3G", QEMU])
        with (transcript := self.home / "console.out").open("wb") as console:
            command = ["unshare", "--mount", "sh", "-ec", script]
            subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=console, timeout=3600, check=True)
        output = transcript.read_text(errors="replace")
        self.assertTrue("PASSED" in output.splitlines(), output)

"""The NBD and NFS clients of a real Linux kernel, while a node or the gateway is killed."""

import hashlib
import json
import re
import subprocess
import tarfile
import time
from pathlib import Path

import pytest
from guest import Guest
from nodes import Nodes, eventually
from vdisks import Vdisks

pytestmark = pytest.mark.slow
SOURCES = Path(__file__).parents[2] / "node"
ERRORS = re.compile(r"I/O error|EXT4-fs error|[Ss]tale|fileid changed")


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path, "--datacenters", 1, "--nodes", 3) as nodes:
        nodes.start()
        yield nodes


def test_a_guest_sees_no_error_while_a_node_and_the_gateway_are_killed(nodes, tmp_path):
    guest, gateways, port = Guest(tmp_path), [], nodes.spare_port
    # Only the sources: the console's installed libraries would fill the disks.
    files = {str(path.relative_to(SOURCES)): path.read_bytes() for path in SOURCES.rglob("*.rs")}
    (guest.tree / "sums").write_text("".join(f"{hashlib.md5(it).hexdigest()}  {name}\n" for name, it in files.items()))
    with tarfile.open(guest.tree / "tree.tar", "w") as archive:
        for name in files:
            archive.add(SOURCES / name, f"tree/{name}")
    s3 = nodes.client(node="dc-a-2")
    s3.create_bucket(Bucket="shared")

    def copied():
        return s3.list_objects_v2(Bucket="shared", Prefix="tree/")["KeyCount"]

    def export():
        words = [nodes.program, "nfs", "shared", "--listen", f"127.0.0.1:{port + 1}", "--no-root-squash"]
        words += ["--ready-file", nodes.directory / "ready.json"]
        gateways.append(subprocess.Popen(words, stdout=subprocess.PIPE))
        assert gateways[-1].stdout.readline().startswith(b"exported")

    def kill_gateways():
        for count in [50, 200, 400]:
            eventually(lambda count=count: copied() > count or time.sleep(0.5), 300)
            gateways[-1].kill()
            gateways[-1].wait()
            assert copied() < len(files), "the copy has ended before the kill"
            export()

    nfs = f"mount -t nfs -o vers=3,proto=tcp,mountproto=tcp,port={port + 1},mountport={port + 1},nolock,addr=$HOST"
    script = f"""
        /opt/nbd-client -N kernel $HOST {port} /dev/nbd0
        mkdir /qemu /nfs
        for device in nbd0 vda; do /opt/mke2fs -q -t ext4 /dev/$device; done
        mount -t ext4 /dev/nbd0 /mnt; mount -t ext4 /dev/vda /qemu
        (while sync; do sleep 0.2; done) & syncs=$!
        (sleep 0.5; echo STEP unpacking) &
        tar -xf /tree.tar -C /mnt; tar -xf /tree.tar -C /qemu
        kill $syncs; sync; sleep 1; fstrim /mnt; umount /mnt; umount /qemu; echo 3 >/proc/sys/vm/drop_caches
        mount -t ext4 /dev/nbd0 /mnt; mount -t ext4 /dev/vda /qemu
        for top in /mnt /qemu; do (cd $top/tree; md5sum -s -c /sums); done
        {nfs} $HOST:/ /nfs
        echo STEP copying
        cp -a /mnt/tree /nfs/tree
        umount /nfs; {nfs} $HOST:/ /nfs
        (cd /nfs/tree; md5sum -s -c /sums; [ $(find . -type f | wc -l) = {len(files)} ])
        umount /nfs; umount /mnt; umount /qemu
    """
    with Vdisks(nodes.directory / "ready.json", tmp_path) as vdisks:
        for name in ["kernel", "qemu"]:
            vdisks.run("create", name, "--size", "128MiB")
        vdisks.attach("kernel", "--listen", f"127.0.0.1:{port}")
        drive = f"file={vdisks.attach('qemu').uri},format=raw,if=virtio,werror=report"
        try:
            export()
            console = guest.run(script, "-drive", drive, unpacking=lambda: nodes.kill("dc-a-1"), copying=kill_gateways)
        finally:
            for gateway in gateways:
                gateway.kill()
        assert not ERRORS.search(console), console
        for name in ["kernel", "qemu"]:
            vdisks.run("export", name, tmp_path / f"{name}.raw")
            subprocess.run(["/sbin/e2fsck", "-fn", tmp_path / f"{name}.raw"], check=True)
    for name, content in files.items():
        assert s3.get_object(Bucket="shared", Key=f"tree/{name}")["Body"].read() == content, name


def test_attach_makes_a_device_with_the_client_of_the_kernel(nodes, tmp_path):
    guest = Guest(tmp_path)
    guest.add_program(nodes.program)
    (guest.tree / "ready.json").touch(mode=0o600)
    (guest.tree / "ready.json").write_text(json.dumps(nodes.ready).replace("127.0.0.1", "10.0.2.2"))
    guest.run("""
        vdisk="/opt/meridian --ready-file /ready.json vdisk"
        attach() {
            : >/out; $vdisk attach inner --device auto --json >/out & process=$!
            until [ -s /out ]; do kill -0 $process; sleep 0.5; done
            device=$(grep -o '/dev/nbd[0-9]*' /out)
        }
        $vdisk create inner --size 64MiB
        attach; /opt/mke2fs -q -t ext4 $device; mount -t ext4 $device /mnt; cp /bin/busybox /mnt
        $vdisk resize inner --size 128MiB
        timeout 30 sh -c "until [ \\$(blockdev --getsize64 $device) = 134217728 ]; do sleep 0.5; done"
        umount /mnt; kill $process; wait $process
        attach; mount -t ext4 $device /mnt; cmp /bin/busybox /mnt/busybox
        umount /mnt; kill $process; wait $process
    """)

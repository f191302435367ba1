"""Makes and checks the data directories of a release, which every later version must open.

    release_fixture.py make|check ARCHIVE EMPTY-DIRECTORY

The directories contain addresses and the paths of disks. So this program runs in namespaces of its own, in which the
empty directory is /mnt. It needs `MERIDIAN_BIN`. All keys in the archive exist only for this test.
"""

import fcntl
import hashlib
import json
import os
import random
import shutil
import socket
import struct
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import requests
from nodes import Nodes, eventually

ROOT = Path("/mnt")
REMOTE = "http://127.0.0.1:2000"
A, B, C = "dc-a-1", "dc-b-1", "dc-c-1"
CONFIGURATION = """
[[webhook]]
name = "away"
url = "http://127.0.0.1:1/"
[[webhook]]
name = "audit"
url = "http://127.0.0.1:1/"
accounts = []
[audit]
webhook = "audit"
"""
# Its size is reserved space, and a node creates it again. The others are logs.
LEFT_OUT = {"ballast", "log", "LOG", "lock", "LOCK"}


class Reopened(Nodes):
    def __init__(self):
        self.program, self.directory, self.processes = os.environ["MERIDIAN_BIN"], ROOT / "cluster", {}
        self.ready = json.loads((self.directory / "ready.json").read_text())
        self.nodes = {node["name"]: node for dc in self.ready["datacenters"] for node in dc["nodes"]}
        self.keys = (self.ready["access_key"], self.ready["secret_key"])


def start_remote():
    words = ["server", ROOT / "remote", "--address", REMOTE[7:], "--partitions", "1", "--bucket", "cloud"]
    keys = ["--access-key", "remote", "--secret-key", "remote-secret"]
    process = subprocess.Popen([os.environ["MERIDIAN_BIN"], *words, *keys], stdout=subprocess.DEVNULL)
    ready = [os.environ["MERIDIAN_BIN"], "ready", "--ready-file", ROOT / "remote/ready.json"]
    eventually(lambda: subprocess.run(ready, capture_output=True).returncode == 0)
    return process


def run(nodes, *lines):
    for line in lines:
        print(line, flush=True)
        nodes.cli(*line.split())


def stop(nodes, name):
    process = nodes.processes.pop(name)
    process.terminate()
    assert process.wait(60) == 0


def settle(nodes):
    nodes.cli("replication", "wait", "--until", "now", "--in", "dc-a,dc-b", "--timeout", "120s")


def text(size):
    """Bytes that the archive compresses well."""
    return (random.randbytes(300) * (size // 300 + 1))[:size]


def contents(nodes, node, buckets):
    """The hash, the metadata and the tags of every version."""
    s3, found = nodes.client(node=node), {}
    for bucket in buckets:
        if bucket in ["versions", "locked"]:
            listed = s3.list_object_versions(Bucket=bucket)["Versions"]
        else:
            listed = s3.list_objects_v2(Bucket=bucket)["Contents"]
        for entry in listed:
            name = {"Bucket": bucket, **{field: entry[field] for field in ["Key", "VersionId"] if field in entry}}
            got, tags = s3.get_object(**name), s3.get_object_tagging(**name)["TagSet"]
            digest = hashlib.sha256(got["Body"].read()).hexdigest()
            found["/".join(name.values())] = [digest, got["ETag"], got["Metadata"], tags, got.get("ObjectLockMode")]
    return found


def disk_hash(nodes):
    nodes.cli("vdisk", "export", "boot", ROOT / "image")
    digest = hashlib.sha256((ROOT / "image").read_bytes()).hexdigest()
    (ROOT / "image").unlink()
    return digest


def lose_datacenters(nodes):
    """dc-c is lost with an object and as the home of a bucket. dc-b loses its disks."""
    run(nodes, "class create FAR --datacenters dc-c", "bucket create homed", "bucket set homed --home dc-c")
    nodes.settle()
    nodes.client(node=C).put_object(Bucket="homed", Key="lost", Body=text(9000), StorageClass="FAR")
    nodes.client(node=C).put_object(Bucket="homed", Key="kept", Body=text(9000))
    nodes.settle()
    nodes.kill(C)
    eventually(lambda: "datacenter-unreachable" in nodes.cli("status", "--json", codes=(0, 1)))
    run(nodes, "bucket set homed --home dc-a --force", "dc forget dc-c --lost")
    nodes.kill(B)
    for directory in [nodes.home(B) / "data", *(ROOT / "disks").glob(f"{B}-*")]:
        shutil.rmtree(directory)
        directory.mkdir(mode=0o700)
    nodes.start(B)
    eventually(lambda: "datacenter-rebuilds" not in nodes.cli("status", "--json", codes=(0, 1)), 180)
    for directory in [nodes.home(C), *(ROOT / "disks").glob(f"{C}-*")]:
        shutil.rmtree(directory)


def fill(nodes):
    s3, buckets = nodes.client(), ["plain", "versions", "past", "coded", "tiered", "sparse", "saved", "gone"]
    run(nodes, f"remote add cloud s3://cloud/a --url {REMOTE} --access-key remote --secret-key remote-secret")
    run(nodes, "kms create own", *(f"bucket create {name}" for name in buckets), "bucket delete gone")
    run(nodes, "class create CODED --layout 2+1", "class create TIERED --layout remote=cloud")
    run(nodes, "class create COLD", "class create RAW --compression off", "bucket set sparse --class RAW")
    run(nodes, "bucket set coded --class CODED", "bucket set tiered --class TIERED", "bucket set past --history 1h")
    run(nodes, "bucket events add plain away", "backup add saved --to cloud", "bucket set plain --quota 1GiB")
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    s3.put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": "Enabled"})
    rule = {"Status": "Enabled", "Filter": {"Prefix": "none/"}, "Expiration": {"Days": 1}}
    for bucket in ["plain", "sparse"]:
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    run(nodes, "bucket create held", "bucket create waiting", "backup add waiting --to cloud")
    s3.put_object(Bucket="held", Key="null", Body=b"x")
    s3.put_bucket_versioning(Bucket="held", VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_lock_configuration(Bucket="held", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    s3.put_object_legal_hold(Bucket="held", Key="null", LegalHold={"Status": "ON"})
    nodes.group("readers", ("s3:GetObject", "*"))
    for bucket in buckets[:-1]:
        for key, size in [("empty", 0), ("small", 100), ("medium", 70_000), ("medium", 80_000), ("other", 3000)]:
            s3.put_object(Bucket=bucket, Key=key, Body=text(size), Metadata={"a": "b"}, Tagging="c=d")
    for bucket in ["coded", "tiered"]:
        s3.put_object(Bucket=bucket, Key="random", Body=random.randbytes(20_000))
    for number in range(1100):  # No block becomes free, so the volume is packed.
        s3.put_object(Bucket="sparse", Key=str(number), Body=bytes([number % 256]) * (3000 if number % 2 else 10))
    s3.delete_objects(Bucket="sparse", Delete={"Objects": [{"Key": str(it)} for it in range(1, 1100, 2)]})
    s3.put_object(Bucket="plain", Key="large", Body=text(5 << 20), ChecksumAlgorithm="SHA256")
    s3.put_object(Bucket="plain", Key="managed", Body=text(9000), ServerSideEncryption="AES256")
    s3.put_object(Bucket="plain", Key="kms", Body=text(9000), ServerSideEncryption="aws:kms", SSEKMSKeyId="own")
    lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": "2100-01-01", "ChecksumAlgorithm": "CRC32"}
    s3.put_object(Bucket="locked", Key="kept", Body=text(100), **lock)
    s3.delete_object(Bucket="versions", Key="other")
    run(nodes, "snapshot create past first", "bucket fork past forked", "snapshot schedule saved --every 1d --keep 2")
    s3.put_object(Bucket="past", Key="medium", Body=text(50_000))
    s3.put_object(Bucket="forked", Key="own", Body=text(100))
    run(nodes, "bucket restore past --to first", "backup wait saved")
    (ROOT / "image").write_bytes(text(1 << 16) + bytes(1 << 16))
    run(nodes, f"vdisk import boot {ROOT / 'image'}", "vdisk snapshot create boot first")
    (ROOT / "image").unlink()
    run(nodes, "secrets rotate cluster-key", "secrets rotate certificates --days 36500")
    return [*buckets[:-1], "locked", "held", "homed", "forked", "past--at-first"]


def leave_work_unfinished(nodes):
    """A conflict, and the rows that wait for a datacenter that is off."""
    s3 = nodes.client()
    stop(nodes, A)
    nodes.client(node=B).put_object(Bucket="plain", Key="conflict", Body=b"b")
    stop(nodes, B)
    nodes.start(A)
    s3.put_object(Bucket="plain", Key="conflict", Body=b"a")
    nodes.start(B)
    settle(nodes)
    stop(nodes, B)
    for key in ["completed", "open"]:
        name = {"Bucket": "plain", "Key": key}
        name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**name, PartNumber=1, Body=text(9000))["ETag"]}
        if key == "completed":
            s3.complete_multipart_upload(**name, MultipartUpload={"Parts": [part]})
    for bucket in ["plain", "past"]:
        s3.rename_object(Bucket=bucket, Key="renamed", RenameSource=f"{bucket}/other")
        s3.put_object(Bucket=bucket, Key="small", Body=text(200))
        s3.delete_object(Bucket=bucket, Key="empty")
    return name, part


def make(archive):
    disks = [word for number in range(3) for word in ["--disk", ROOT / "disks" / f"{{node}}-{number}"]]
    nodes, remote = Nodes(ROOT, "--datacenters", 3, *disks), start_remote()
    nodes.set("limits", coded_kib_min=16)
    nodes.set("timing", read_grace_ms=1000, reclaim_retry_ms=1000, protected_move_ms=0, write_ms_max=20_000)
    nodes.set("lifecycle", day_seconds=60)
    nodes.configure(CONFIGURATION)
    for name in nodes.nodes:
        for number in range(3):
            (ROOT / "disks" / f"{name}-{number}").mkdir(parents=True, exist_ok=True)
    nodes.start()
    lose_datacenters(nodes)
    manifest = {"buckets": fill(nodes), "user": nodes.user("ann")[1]}
    nodes.client(keys=manifest["user"]).create_bucket(Bucket="of-ann")
    nodes.client("iam", keys=manifest["user"]).create_user(UserName="member")
    time.sleep(300)  # for reclaim, and for the rows and files that are written every few minutes
    nodes.client().put_object(Bucket="past", Key="later", Body=b"x")
    run(nodes, "volume compact", "volume verify --all", "replication verify --now")
    time.sleep(30)
    manifest["disk"], manifest["upload"] = disk_hash(nodes), leave_work_unfinished(nodes)
    manifest["objects"] = contents(nodes, A, manifest["buckets"])
    remote.terminate()
    remote.wait()
    nodes.client().put_object(Bucket="waiting", Key="key", Body=b"x")
    time.sleep(20)  # until the backup has listed the key
    stop(nodes, A)
    (ROOT / "manifest.json").write_text(json.dumps(manifest))

    def kept(member):
        member.uname = member.gname = ""
        return None if Path(member.name).name in LEFT_OUT or "LOG.old" in member.name else member

    with tarfile.open(archive, "w:gz") as file:
        for name in ["cluster", "disks", "remote", "manifest.json"]:
            file.add(ROOT / name, name, filter=kept)


def check(archive):
    with tarfile.open(archive) as file:
        file.extractall(ROOT)
    nodes, manifest = Reopened(), json.loads((ROOT / "manifest.json").read_text())
    start_remote()
    nodes.start(A, B)
    settle(nodes)
    for node in [A, B]:
        assert contents(nodes, node, manifest["buckets"]) == manifest["objects"], node
        buckets = nodes.client(node=node, keys=manifest["user"]).list_buckets()["Buckets"]
        assert [bucket["Name"] for bucket in buckets] == ["of-ann"]
        run(nodes, f"volume verify --all --endpoint {nodes.nodes[node]['rest']}")
        assert requests.get(nodes.nodes[node]["rest"] + "/readyz", timeout=60).ok
    assert disk_hash(nodes) == manifest["disk"]
    name, part = manifest["upload"]
    nodes.client().complete_multipart_upload(**name, MultipartUpload={"Parts": [part]})
    settle(nodes)
    assert len(nodes.client(node=B).get_object(Bucket="plain", Key="open")["Body"].read()) == 9000
    run(nodes, "replication verify --now")


def main(action, archive, directory):
    if os.getpid() != 1:
        user = ["--map-root-user"] if os.getuid() else []
        words = ["unshare", *user, "--net", "--mount", "--pid", "--kill-child", "--mount-proc", sys.executable]
        os.execvp("unshare", [*words, *sys.argv])
    archive = Path(archive).absolute()
    subprocess.run(["mount", "--bind", directory, ROOT], check=True)
    os.chdir(ROOT)
    for number in range(3):  # An erasure code needs three devices.
        (ROOT / f"disks/{A}-{number}").mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=700", "disk", ROOT / f"disks/{A}-{number}"], check=True)
    set_flags, is_up = 0x8914, 1  # SIOCSIFFLAGS and IFF_UP
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, set_flags, struct.pack("16sH22x", b"lo", is_up))
    {"make": make, "check": check}[action](archive)


if __name__ == "__main__":
    main(*sys.argv[1:])

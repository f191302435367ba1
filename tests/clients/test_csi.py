"""Calls `meridian csi` over gRPC as Kubernetes would, with real devices and mounts, on a datacenter of three nodes.

`Host.call` sends every request twice, and demands equal responses. Two plugins with their agents stand for two
machines. File systems that grow are XFS, because ext4 needs CAP_SYS_RESOURCE for that, which some machines drop.
"""

import contextlib
import errno
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import threading
import uuid
from pathlib import Path

import grpc
import pytest
from conftest import MIB
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc
from nodes import Nodes, eventually

PROTO = Path(__file__).parents[2] / "node/drivers/csi/proto"
DEADLINE_S = 120
DATA = os.urandom(MIB)

pytestmark = pytest.mark.skipif(
    not (os.access("/dev/fuse", os.W_OK) and os.access("/dev/loop-control", os.W_OK) and shutil.which("mkfs.xfs")),
    reason="root, FUSE, loop devices and xfsprogs are needed",
)


def files(fs_type="", mode="SINGLE_NODE_WRITER", flags=()):
    return {"mount": {"fs_type": fs_type, "mount_flags": flags}, "access_mode": {"mode": mode}}


def block(mode="SINGLE_NODE_WRITER"):
    return {"block": {}, "access_mode": {"mode": mode}}


@contextlib.contextmanager
def refused(code, text=""):
    with pytest.raises(grpc.RpcError) as caught:
        yield
    assert caught.value.code().name == code and text in caught.value.details(), caught.value


def write(path, data, offset=0):
    with open(path, "r+b" if path.exists() else "wb", buffering=0) as file:
        assert os.pwrite(file.fileno(), data, offset) == len(data)
        os.fsync(file.fileno())


def read(path, offset=0):
    with open(path, "rb") as file:
        return os.pread(file.fileno(), len(DATA), offset)


class Host:
    """A plugin with both services, and its agent."""

    def __init__(self, nodes, methods, directory):
        self.nodes, self.methods, self.directory, self.processes = nodes, methods, directory, {}
        self.node_id = f"host/{directory.name}"

    def start(self, command):
        words = [self.nodes.program, command, "--socket", self.directory / command]
        words += ["--ready-file", self.nodes.directory / "ready.json"]
        own = {"csi": ["--controller", "--agent", self.directory / "agent"], "agent": ["--host", self.directory.name]}
        process = self.processes[command] = subprocess.Popen(words + own[command], stdout=subprocess.PIPE)
        assert select.select([process.stdout], [], [], DEADLINE_S)[0]
        assert process.stdout.readline().startswith(b"listening")

    @contextlib.contextmanager
    def killed(self, command):
        self.processes[command].kill()
        self.processes[command].wait()
        try:
            yield
        finally:
            self.start(command)

    def stop(self):
        for line in reversed(Path("/proc/self/mounts").read_text().splitlines()):
            if (path := line.split()[1].replace("\\040", " ")).startswith(f"{self.directory}/"):
                subprocess.run(["umount", "--lazy", path])
        for process in self.processes.values():
            process.terminate()
        assert not any([process.wait(DEADLINE_S) for process in self.processes.values()])

    def once(self, name, /, **fields):
        method = self.methods[name]
        request, response = map(message_factory.GetMessageClass, [method.input_type, method.output_type])
        # Kubernetes sends this authority. This library would send the path, which is no valid one.
        with grpc.insecure_channel(f"unix:{self.directory}/csi", [("grpc.default_authority", "localhost")]) as channel:
            send = channel.unary_unary(f"/{method.containing_service.full_name}/{name}")
            return response.FromString(send(request(**fields).SerializeToString(), timeout=DEADLINE_S))

    def call(self, name, /, **fields):
        response = self.once(name, **fields)
        assert self.once(name, **fields) == response
        return response

    def agent(self, **request):
        with socket.socket(socket.AF_UNIX) as stream:
            stream.connect(str(self.directory / "agent"))
            stream.sendall(json.dumps(request).encode() + b"\n")
            return json.loads(stream.makefile().readline())

    def create(self, capability, size=32 * MIB, name=None, source=None, **parameters):
        fields = {"volume_capabilities": [capability], "capacity_range": {"required_bytes": size}}
        name = name or f"pvc-{uuid.uuid4()}"
        volume = self.call("CreateVolume", name=name, volume_content_source=source, parameters=parameters, **fields)
        assert volume.volume.capacity_bytes == size and volume.volume.HasField("content_source") == bool(source)
        return volume.volume.volume_id


class Use:
    """A volume on a host. In a `with` statement it is published at `path`."""

    def __init__(self, host, volume, capability):
        self.host, self.volume, self.capability = host, volume, capability
        home = host.directory / f"pod {uuid.uuid4()}"
        self.staging, self.path = home / "staging", home / "target"
        self.staging.mkdir(parents=True)

    def __call__(self, name, **changes):
        """Calls NAME + `Volume` with the fields that it has."""
        fields = {"volume_id": self.volume, "node_id": self.host.node_id, "volume_capability": self.capability}
        fields |= {"staging_target_path": str(self.staging), "target_path": str(self.path)}
        known = self.host.methods[f"{name}Volume"].input_type.fields_by_name
        return self.host.call(f"{name}Volume", **{key: fields[key] for key in fields if key in known} | changes)

    def __enter__(self):
        for name in ["ControllerPublish", "NodeStage", "NodePublish"]:
            self(name)
        return self

    def __exit__(self, *_):
        for name in ["NodeUnpublish", "NodeUnstage", "ControllerUnpublish"]:
            self(name)
        assert not self.path.exists() and not os.path.ismount(self.staging) and not os.listdir(self.staging)
        assert self.volume.split("/")[1] not in str(self.host.agent(op="list"))

    def stats(self):
        return self.host.once("NodeGetVolumeStats", volume_id=self.volume, volume_path=str(self.path))

    def expand(self, size):
        wanted = {"capacity_range": {"required_bytes": size}}
        assert self("ControllerExpand", **wanted).node_expansion_required
        assert self("NodeExpand", volume_path=str(self.path), **wanted).capacity_bytes == size

    def process_id(self):
        records = json.loads((self.host.directory / "agent.volumes").read_text().splitlines()[1])
        return (records.get(str(self.staging)) or records[self.volume.removeprefix("disk/")])["process"]["id"]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    directory = tmp_path_factory.mktemp("csi")
    assert protoc.main(["protoc", f"-I{PROTO}", f"-o{directory}/descriptors", "csi.proto"]) == 0
    (file,) = descriptor_pb2.FileDescriptorSet.FromString((directory / "descriptors").read_bytes()).file
    services = descriptor_pool.Default().AddSerializedFile(file.SerializeToString()).services_by_name.values()
    methods = {method.name: method for service in services for method in service.methods}
    with Nodes(directory, "--datacenters", 1, "--nodes", 3) as nodes, contextlib.ExitStack() as stack:
        nodes.start()
        # A new cluster refuses disks until it knows that all nodes support them.
        eventually(lambda: nodes.admin("POST", "vdisks", {"name": "foreign", "size": MIB}).ok)
        made = [Host(nodes, methods, directory / name) for name in ["one", "two"]]
        for host in made:
            stack.callback(host.stop)
            host.start("agent")
            host.start("csi")
        yield made


@pytest.fixture
def host(hosts):
    return hosts[0]


def test_the_driver_describes_itself_and_refuses_empty_requests(host):
    assert host.call("GetPluginInfo").name == "csi.meridian.storage"
    assert host.call("NodeGetInfo").node_id == host.node_id
    for name, method in host.methods.items():
        needs_fields = method.input_type.fields and not name.startswith("List")
        with refused("INVALID_ARGUMENT") if needs_fields else contextlib.nullcontext():
            host.call(name)
    assert host.agent(op="attach", disk="--force")["error"] == "invalid"
    assert host.agent(op="attach", disk="foreign", force=True)["error"] == "invalid"
    assert "another process" in host.nodes.cli("agent", "--socket", host.directory / "agent", codes=(1,))


def test_a_volume_of_another_account_is_not_adopted(host):
    disk, bucket, keys = f"pvc-{uuid.uuid4()}", f"pvc-{uuid.uuid4()}", host.nodes.user("squatter")[1]
    eventually(lambda: host.nodes.admin("POST", "vdisks", {"name": disk, "size": 32 * MIB}, keys).ok)
    assert host.nodes.admin("POST", "buckets", {"name": bucket, "owner": "squatter"}).ok
    with refused("ALREADY_EXISTS", "another owner"):
        host.create(block(), name=disk)
    with refused("ALREADY_EXISTS", "another account"):
        host.create(files(), name=bucket, kind="bucket")


def test_a_name_has_one_volume_and_a_late_delete_spares_its_successor(host):
    name = "Any text/" + "x" * 119
    first = host.create(files(), name=name, compressed="true")
    for other in [{"size": 64 * MIB}, {"encrypted": "true"}, {"kind": "bucket"}]:
        with refused("ALREADY_EXISTS"):
            host.create(files(), name=name, **other)
    for parameters in [{"encrypt": "true"}, {"thick": "yes"}, {"kind": "bucket", "encrypted": "true"}]:
        with refused("INVALID_ARGUMENT"):
            host.create(files(), **parameters)
    for capability in [files(), files("ntfs"), block("MULTI_NODE_MULTI_WRITER")]:
        response = host.call("ValidateVolumeCapabilities", volume_id=first, volume_capabilities=[capability])
        assert response.HasField("confirmed") == (capability == files())
    host.call("DeleteVolume", volume_id=first)
    second = host.create(files(), name=name)
    late = Use(host, first, files())
    for call in ["Delete", "ControllerUnpublish", "NodeUnstage", "NodeUnpublish"]:
        late(call)
    for call in ["ControllerPublish", "NodeStage"]:
        with refused("NOT_FOUND"):
            late(call)
    listed = [entry.volume.volume_id for entry in host.call("ListVolumes").entries]
    assert second in listed and first not in listed


def test_calls_out_of_order_harm_no_mounted_volume(hosts):
    capability = files(mode="SINGLE_NODE_SINGLE_WRITER", flags=["noexec"])
    volume = hosts[0].create(capability)
    here, there = (Use(host, volume, capability) for host in hosts)
    with refused("FAILED_PRECONDITION"):
        here("NodePublish")
    with refused("NOT_FOUND"):
        here.stats()
    with refused("NOT_FOUND"):
        here("NodeExpand", volume_path=str(here.path))
    with here:
        assert os.statvfs(here.path).f_flag & os.ST_NOEXEC
        for use, call in [(here, "Delete"), (here, "NodeUnstage"), (there, "ControllerPublish"), (there, "NodeStage")]:
            with refused("FAILED_PRECONDITION"):
                use(call)
        with refused("FAILED_PRECONDITION", "one pod"):
            here("NodePublish", target_path=f"{here.path}2")
        with refused("ALREADY_EXISTS"):
            here("NodePublish", readonly=True)
        with refused("ALREADY_EXISTS"):
            here("NodeStage", volume_capability=files("xfs"))
        there("ControllerUnpublish")
        here("ControllerPublish")
        here("NodeStage")
        (here.path / "not synced").write_bytes(DATA)
    with refused("FAILED_PRECONDITION", "contains ext4"):
        there("NodeStage", volume_capability=files("xfs"))
    readers = [Use(host, volume, files(mode="MULTI_NODE_READER_ONLY")) for host in hosts]
    with readers[0], readers[1]:
        for reader in readers:
            assert read(reader.path / "not synced") == DATA and os.statvfs(reader.path).f_flag & os.ST_RDONLY


def has_ended(process_id):
    try:
        return Path(f"/proc/{process_id}/stat").read_text().rsplit(") ", 1)[1][0] in "ZX"
    except (FileNotFoundError, ProcessLookupError):
        return True


@pytest.mark.parametrize("kind", ["disk", "bucket"])
def test_mounts_outlive_the_plugin_and_the_agent(host, kind):
    with Use(host, host.create(files(), kind=kind), files()) as use:
        process_id = use.process_id()
        with host.killed("csi"), host.killed("agent"):
            write(use.path / "file", DATA)
        use.__enter__()
        assert use.process_id() == process_id and not use.stats().volume_condition.abnormal

        os.kill(process_id, signal.SIGKILL)
        eventually(lambda: has_ended(process_id))
        assert use.stats().volume_condition.abnormal
        with refused("FAILED_PRECONDITION", "has ended"):
            use("NodePublish", target_path=f"{use.path}2")
        use("NodeUnpublish")
        use.__enter__()
        assert read(use.path / "file") == DATA


def test_a_mount_that_dies_during_a_query_is_reported_as_abnormal(host):
    with Use(host, host.create(files(), kind="bucket"), files()) as use:
        process_id = use.process_id()
        os.kill(process_id, signal.SIGSTOP)
        threading.Timer(1, os.kill, (process_id, signal.SIGKILL)).start()
        assert use.stats().volume_condition.abnormal


def test_unpublishing_fences_a_host_that_does_not_respond(hosts):
    volume = hosts[0].create(block())
    with Use(hosts[0], volume, block()) as old:
        write(old.path, DATA)
        os.kill(old.process_id(), signal.SIGSTOP)
        try:
            old("ControllerUnpublish")
        finally:
            os.kill(old.process_id(), signal.SIGCONT)
        with pytest.raises(OSError):
            write(old.path, b"late" * 1024)
        eventually(lambda: old.stats().volume_condition.abnormal)
        with Use(hosts[1], volume, block()) as new:
            assert new.path.stat().st_rdev != old.path.stat().st_rdev and read(new.path) == DATA
            old.__exit__()
            write(new.path, DATA, MIB)


def test_a_block_volume_grows_and_its_data_is_never_formatted(host):
    with Use(host, host.create(block()), block()) as use:
        with refused("FAILED_PRECONDITION"):
            use("NodeUnstage")
        with refused("INVALID_ARGUMENT"):
            use("NodePublish", target_path=f"{use.path}2", readonly=True)
        use.expand(96 * MIB)
        assert use("ControllerExpand", capacity_range={"required_bytes": MIB}).capacity_bytes == 96 * MIB
        assert use.stats().usage[0].total == 96 * MIB
        write(use.path, DATA, 50 * MIB)
    with refused("FAILED_PRECONDITION", "has data"):
        use("NodeStage", volume_capability=files())
    with use:
        assert read(use.path, 50 * MIB) == DATA and read(use.path) == bytes(MIB)


def test_snapshots_and_clones_of_a_mounted_file_system_outlive_it(host):
    xfs, size, name = files("xfs"), 320 * MIB, f"snapshot-{uuid.uuid4()}"
    volume = host.create(xfs, size)
    with Use(host, volume, xfs) as use:
        write(use.path / "first", DATA)
        snapshot = host.call("CreateSnapshot", source_volume_id=volume, name=name).snapshot
        write(use.path / "second", DATA)
        host.call("CreateSnapshot", source_volume_id=volume, name="Another one")
        with Use(host, host.create(xfs, size, source={"volume": {"volume_id": volume}}), xfs) as clone:
            assert read(clone.path / "second") == DATA
        use.expand(2 * size)
        assert use.stats().usage[0].total > size
    with refused("ALREADY_EXISTS"):
        host.call("CreateSnapshot", source_volume_id=clone.volume, name=name)
    use("Delete")

    first = host.call("ListSnapshots", source_volume_id=volume, max_entries=1)
    rest = host.call("ListSnapshots", source_volume_id=volume, starting_token=first.next_token)
    assert [entry.snapshot for entry in rest.entries] == [snapshot] and snapshot.size_bytes == size
    source = {"snapshot": {"snapshot_id": snapshot.snapshot_id}}
    with refused("INVALID_ARGUMENT", "encrypted"):
        host.create(xfs, size, "restored", source, encrypted="true")
    restored = host.create(xfs, 2 * size, "restored", source)
    host.call("DeleteSnapshot", snapshot_id=snapshot.snapshot_id)
    assert not host.call("ListSnapshots", snapshot_id=snapshot.snapshot_id).entries
    assert host.create(xfs, 2 * size, "restored", source) == restored
    with refused("NOT_FOUND"):
        host.create(xfs, size, source=source)
    with Use(host, restored, xfs) as use:
        assert os.listdir(use.path) == ["first"] and read(use.path / "first") == DATA
        assert use.stats().usage[0].total > size


def test_a_bucket_is_shared_and_is_deleted_with_its_contents(hosts):
    shared, nodes = files(mode="MULTI_NODE_MULTI_WRITER"), hosts[0].nodes
    volume, s3 = hosts[0].create(shared, kind="bucket"), nodes.client()
    bucket = volume.removeprefix("bucket/")
    with Use(hosts[0], volume, shared) as here, Use(hosts[1], volume, shared) as there:
        write(here.path / " a&b+ü%\r\x01", DATA)
        there("NodeUnpublish")
        there("NodePublish", readonly=True)
        assert read(there.path / " a&b+ü%\r\x01") == DATA
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            write(there.path / "other", DATA)
        assert not here("ControllerExpand", capacity_range={"required_bytes": 64 * MIB}).node_expansion_required
        assert nodes.admin("GET", f"buckets/{bucket}").json()["quota"]["bytes"] == 64 * MIB
    s3.create_multipart_upload(Bucket=bucket, Key="unfinished")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=bucket, Key="a/../b")
    s3.delete_object(Bucket=bucket, Key="a/../b")
    here("Delete")
    assert nodes.admin("GET", f"buckets/{bucket}").status_code == 404
    s3.create_bucket(Bucket="photos")
    with refused("FAILED_PRECONDITION"):
        here("Delete", volume_id="bucket/photos")

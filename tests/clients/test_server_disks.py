"""`meridian server` with several directories survives the loss of any one."""

import json
import os
import shutil
import signal
import subprocess

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import free_ports, release_ports
from nodes import eventually
from test_server import KEYS, MINIO, PROGRAM, Server

DATA = "dc-a/dc-a-1/data"
# A node starts without these files of its data directory, so the second copy may be missing them.
NOT_COPIED = {"lock", "volumes", "spool", "verification", "comparison", "sweep", "traffic"}


class Drives(Server):
    """A server on the directories d1, d2 and so on. `given` are its arguments."""

    def __init__(self, home, port):
        super().__init__(home, port, "d1")
        self.given, self.written = ["d{1...3}"], {}
        self.mount = None  # the arguments of a `mount` that only the server sees

    def words(self, *options):
        directories = [self.home / name for name in self.given]
        words = [PROGRAM, "server", *directories, "--address", f"127.0.0.1:{self.port}", "--partitions", "2", *options]
        script = f'cd "$0" && mount {self.mount} && exec "$@"'
        return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, self.home, *words] if self.mount else words

    def started(self, *given):
        self.given = list(given) or self.given
        return self.running("--bucket", "app", **MINIO)

    def checks(self):
        self.directory = next(self.home.glob("d?/ready.json")).parent
        try:
            return {check["id"] for check in json.loads(self.cli("status", "--json")[1].split("\nerror")[0])["checks"]}
        except ValueError:
            return {"no status"}

    def await_green(self):
        eventually(lambda: not self.checks(), 120)

    def write(self, count=5):
        for _ in range(count):
            key = str(len(self.written))
            content = key.encode() * 20_000
            self.client(KEYS).put_object(Bucket="app", Key=key, Body=content)
            self.written[key] = content

    def has_all(self):
        try:
            read = {key: self.client(KEYS).get_object(Bucket="app", Key=key)["Body"].read() for key in self.written}
        except (BotoCoreError, ClientError):
            return False
        return read == self.written

    def with_copy(self):
        return sorted(mark.relative_to(self.home).parts[0] for mark in self.home.glob("d?/**/metadata.copy"))

    def failure(self):
        done = subprocess.run(self.words(), env=MINIO, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode != 0
        return done.stderr


@pytest.fixture
def drives(tmp_path):
    port = free_ports()
    yield Drives(tmp_path, port)
    release_ports(port)


def test_each_directory_in_turn_is_replaced_by_an_empty_one(drives):
    with drives.started() as printed:
        assert "one drive" in printed
        drives.write()
        drives.await_green()
    authority = (drives.home / "d1/ca/ca.key").read_bytes()
    (second,) = set(drives.with_copy()) - {"d1"}
    copied = {path.name for path in (drives.home / second / "metadata").iterdir()}
    assert {path.name for path in (drives.home / "d1" / DATA).iterdir()} - copied <= NOT_COPIED
    for lost, order in [("d1", "231"), ("d2", "321"), ("d3", "312")]:
        shutil.rmtree(drives.home / lost)
        (drives.home / lost).mkdir()
        with drives.started(*(f"d{number}" for number in order)):
            assert drives.has_all()
            drives.write()
            drives.await_green()
        assert (drives.home / lost / "ca/ca.key").read_bytes() == authority


def test_the_first_directory_vanishes_while_the_server_runs(drives):
    with drives.started("d1"):
        drives.write()
    with drives.started("d1", "d2", "d3"):
        drives.await_green()
        drives.write()
        (drives.home / "d1").rename(drives.home / "away")
        eventually(lambda: drives.with_copy() == ["d2", "d3"] and drives.has_all(), 60)
        drives.write()
        assert not (drives.home / "d1").exists()
    (drives.home / "away").rename(drives.home / "d1")
    with drives.started():
        assert drives.has_all()


def test_a_server_of_one_directory_restarts_from_its_added_disk(drives):
    with drives.started("d1"):
        (drives.home / "d2").mkdir()
        assert drives.cli("disk", "add", "dc-a-1", drives.home / "d2")[0] == 0
        eventually(lambda: drives.with_copy() == ["d1", "d2"] and (drives.home / "d2/server.files").exists())
        drives.client(KEYS).create_bucket(Bucket="kept")
        (drives.home / "d1").rename(drives.home / "away")
        eventually(lambda: (drives.home / "output").read_text().count("For commands") == 2, 60)
        assert [it["Name"] for it in drives.client(KEYS).list_buckets()["Buckets"]] == ["app", "kept"]


def test_a_first_directory_that_can_be_listed_but_not_read_is_left_out(drives):
    with drives.started():
        drives.write()
    for file in [path for path in (drives.home / "d1").rglob("*") if path.is_file()]:
        file.unlink()
        file.mkdir()  # Like a file on a dead disk, it has a name, and each read fails.
    with drives.started():
        assert drives.has_all()


def test_a_kill_and_the_loss_of_a_directory_lose_no_write_and_no_edit(drives):
    variables = {**MINIO, "MINIO_VOLUMES": f"{drives.home}/d{{1...2}} {drives.home}/d3"}
    drives.given = []
    with subprocess.Popen(drives.words("--bucket", "app"), env=variables, stdout=subprocess.PIPE) as run:
        try:
            assert run.stdout.readline().startswith(b"Ready")
            with open(drives.home / "d3/dc-a/dc-a-1/node.toml", "a") as file:
                file.write("# edited\n")
            eventually(lambda: "# edited" in (drives.home / "d2/dc-a/dc-a-1/node.toml").read_text())
            drives.write(20)
        finally:
            run.send_signal(signal.SIGKILL)
    shutil.rmtree(drives.home / "d1")
    with drives.started("d3", "d1", "d2"):
        assert drives.has_all()


def test_copies_that_were_used_separately_stop_the_start(drives):
    def without(name):
        (drives.home / name).rename(drives.home / "away")
        with drives.started():
            drives.write()
        (drives.home / "away").rename(drives.home / name)

    with drives.started("d1", "d2"):
        drives.write()
    without("d2")
    newer = dict(drives.written)
    without("d1")
    assert "used without each other" in drives.failure()
    (drives.home / "d1" / DATA / "use-this-copy").touch()
    with drives.started():
        assert {it["Key"] for it in drives.client(KEYS).list_objects_v2(Bucket="app")["Contents"]} == set(newer)


def test_directories_that_do_not_belong_together_are_refused(drives):
    for name in ["d1", "d2"]:
        with drives.started(name):
            pass
    (drives.home / "d3").mkdir()
    (drives.home / "d3/photo").touch()
    for given, reason in [
        (["d1", "d4", "d2"], "different stores"),
        (["d1", "d3"], "not empty"),
        (["d4", "d4/inner"], "overlap"),
        (["d{4..5}"], "three dots"),
    ]:
        drives.given = given
        assert reason in drives.refusal(**MINIO)
    assert not (drives.home / "d4").exists()


def test_a_copy_of_a_store_leaves_the_original_alone(drives):
    def files():
        return {path: path.stat().st_mtime_ns for path in drives.home.glob("d?/**/*") if path.is_file()}

    with drives.started("d1", "d2"):
        drives.write()
    for name in ["1", "2"]:
        shutil.copytree(drives.home / f"d{name}", drives.home / f"copy{name}")
    before = files()
    for given in [["copy1"], ["copy1", "copy2"]]:
        drives.given = given
        assert "is a copy of" in drives.failure()
    assert files() == before
    (drives.home / "d1").rename(drives.home / "away")
    with drives.started("copy1", "d2"):
        assert drives.has_all()


@pytest.mark.parametrize("is_left_out", [False, True])
def test_the_first_directory_is_removed_with_its_metadata_and_its_keys(drives, is_left_out):
    with drives.started():
        drives.write()
        drives.await_green()
    with drives.started("d{2...3}" if is_left_out else "d{1...3}"):
        drives.directory = drives.home / "d2"
        assert "is empty and removed" in drives.cli("disk", "remove", "dc-a-1", drives.home / "d1")[1]
        # Unlike rglob, os.walk passes over a folder that the node removes meanwhile.
        eventually(lambda: not any(files for _, _, files in os.walk(drives.home / "d1")), 60)
        eventually(lambda: drives.with_copy() == ["d2", "d3"] and drives.has_all(), 60)
        drives.await_green()
    shutil.rmtree(drives.home / "d3")
    with drives.started("d1", "d2"):
        assert drives.has_all()
        assert not (drives.home / "d1/ready.json").exists()


def test_a_container_leaves_the_mount_point_of_a_missing_drive_alone(drives):
    for name in ["d2", "drive", "system/mnt/drive"]:
        (drives.home / name).mkdir(parents=True)
    drives.mount = "--bind drive d2"
    with drives.started("d1", "d2"):
        drives.write()
    drives.mount = "--bind system/mnt/drive d2"
    with drives.started() as printed:
        assert "not all directories are in use" in printed
        eventually(lambda: "disk-failed" in drives.checks())
        assert drives.has_all()
    assert not list((drives.home / "system/mnt/drive").iterdir())
    drives.mount = "--bind drive d2"
    with drives.started():
        drives.await_green()


def test_a_new_drive_gets_the_subdirectory_of_the_lost_one(drives):
    (drives.home / "d2").mkdir()
    drives.mount = "-t tmpfs -o size=3g drive d2"
    for _ in range(2):
        with drives.started("d1", "d2/store") as printed:
            assert "on two drives" in printed
            drives.write()
            drives.await_green()
            assert drives.has_all()

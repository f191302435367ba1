"""Runs the commands in docs/ as a reader would. Each test runs the blocks of its pages in order, in one shell.

A code block is run if it starts with ```sh or ```python. These marks on the same line change how it is run:

- `no-test`: the block is not run, because it needs another machine or root;
- `background`: the block is a single command, which is started and left running;
- `needs=TOOL`: the block is run only if TOOL is installed. Otherwise the test counts as skipped. Only the pages of
  integration tests may have such blocks.

The pages use ports from 9000 to 9299. The test replaces them with free ports, and passes
`--port-base` to the commands that create a cluster.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import command_reference
import pytest
from botocore.config import Config
from conftest import check_program, free_ports
from nodes import eventually

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), ROOT / "chaos/README.md", *ROOT.glob("compose/**/*.md")]
)
TIMEOUT_S = 240
BLOCK = re.compile(r"^```(sh|python)\b *(.*?)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
PORT = re.compile(r"\b9([0-2][0-9]{2})\b")


def blocks(page):
    """Yields the language, marks, code and first line number of each sh or python block."""
    text = (ROOT / "docs" / page).read_text()
    for found in BLOCK.finditer(text):
        yield found[1], found[2].split(), found[3], text.count("\n", 0, found.start()) + 1


def script(pages, port_base, path):
    """Joins the blocks into one shell script. Each block first prints its page and line, to locate a failure."""
    lines = ["set -euo pipefail", "trap 'kill $(jobs -p) 2> /dev/null; wait' EXIT"]
    for page in pages:
        for language, marks, code, line in blocks(page):
            needed = [mark.removeprefix("needs=") for mark in marks if mark.startswith("needs=")]
            unknown = set(marks) - {"no-test", "background"} - {f"needs={tool}" for tool in needed}
            assert not unknown, f"docs/{page}:{line}: unknown marks {unknown}"
            if "no-test" in marks:
                continue
            for tool in needed:
                check_program(tool)
            missing = [tool for tool in needed if not shutil.which(tool, path=path)]
            if missing:
                lines.append(f"echo '== docs/{page}:{line} skipped, not installed: {missing[0]}'")
                continue
            code = PORT.sub(lambda port: str(port_base + int(port[1])), code)
            code = code.replace("--address :", "--address 127.0.0.1:")  # tests listen only on loopback
            if language == "python":
                code = f"python3 - <<'END_OF_PYTHON'\n{code}END_OF_PYTHON\n"
            if "background" in marks:
                code = f"{code.rstrip()} &\n"
            lines.append(f"echo '== docs/{page}:{line}'\n{code}")
    return "\n".join(lines)


def follow(pages, tmp_path, port_base=None, then=""):
    """Runs the code blocks of the pages in an empty home directory and returns what they printed. `then` is
    a last command, which runs before the processes in the background are stopped."""
    program = os.environ.get("MERIDIAN_BIN") or shutil.which("meridian")
    port_base, home, tools = port_base or free_ports(), tmp_path / "home", tmp_path / "bin"
    home.mkdir()
    tools.mkdir()
    wrapper = tools / "meridian"
    wrapper.write_text(
        f'#!/bin/sh\ncase "$1" in dev | init) set -- "$@" --port-base {port_base} ;; esac\nexec "{program}" "$@"\n'
    )
    wrapper.chmod(0o755)
    path = os.pathsep.join([str(tools), str(Path(sys.executable).parent), os.environ["PATH"]])
    clean = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("AWS_", "MERIDIAN_", "RESTIC_", "XDG_"))
    }
    env = {**clean, "HOME": str(home), "PATH": path, "AWS_EC2_METADATA_DISABLED": "true"}
    env["CHECKPOINT_DISABLE"] = "1"  # or Terraform asks its vendor for updates
    log = tmp_path / "output"
    with open(log, "wb") as output:
        process = subprocess.Popen(
            ["bash", "-c", f"{script(pages, port_base, path)}\n{then}"],
            cwd=home,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            status = process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            status = "timeout"
        finally:
            try:
                os.killpg(process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            process.wait()
    printed = log.read_text(errors="replace")
    failed = printed[printed.rfind("\n== docs/") :]
    assert status == 0, f"exit status {status} of{failed[:6000]}"
    if skipped := re.findall(r"^== (.* skipped, .*)$", printed, re.MULTILINE):
        pytest.skip("; ".join(skipped))
    return printed


@pytest.mark.integration
def test_quick_start_and_clients(tmp_path):
    printed = follow(["quick-start.md", "clients.md"], tmp_path)
    assert printed.count("written in dc-a") == 1, printed


def test_a_cluster_with_tls_is_deployed_operated_and_restored(tmp_path):
    pages = ["deploy.md", "operate.md", "resize.md", "secrets.md", "troubleshooting.md", "backup.md", "sizing.md"]
    printed = follow(pages, tmp_path)
    assert printed.count("written in dc-a") == 1, printed


def test_one_node_grows_to_two_datacenters_while_a_client_writes(tmp_path):
    port, home, written, done = free_ports(), tmp_path / "home", [], threading.Event()

    def client(offset):
        keys = {"aws_access_key_id": "admin", "aws_secret_access_key": "example-secret", "region_name": "us-east-1"}
        once = Config(retries={"total_max_attempts": 1})
        return boto3.client("s3", endpoint_url=f"http://127.0.0.1:{port + offset}", config=once, **keys)

    def write_and_check():
        try:
            eventually((home / "hello.txt").exists, TIMEOUT_S)
            first, second = client(0), client(100)
            while not (home / "grown").exists() and not done.wait(0.2):
                key = str(len(written))
                first.put_object(Bucket="photos", Key=key, Body=key * 20_000)
                written.append(key)
            (home / "written").touch()
            eventually(lambda: done.is_set() or (home / "stopped").exists(), TIMEOUT_S)
            for key in written:
                assert second.get_object(Bucket="photos", Key=key)["Body"].read().decode() == key * 20_000
        finally:
            (home / "written").touch()
            (home / "checked").touch()

    # Reads from dc-b prove that it has the bytes only if dc-a is off.
    then = """touch grown; until [ -e written ]; do sleep 0.1; done
        meridian replication wait --until now --in dc-b --timeout 2m
        kill -9 $(jobs -p | head -3); touch stopped; until [ -e checked ]; do sleep 0.1; done
        kill -9 $(jobs -p) || true; trap - EXIT"""
    with ThreadPoolExecutor() as pool:
        checked = pool.submit(write_and_check)
        try:
            printed = follow(["one-node.md"], tmp_path, port, then)
        finally:
            done.set()
        checked.result()
    assert printed.count("written on one node") == 1 and len(written) > 10, printed


def test_a_bucket_is_restored_after_an_attack(tmp_path):
    printed = follow(["ransomware.md", "history.md"], tmp_path)
    assert "1 added, 1 changed, 1 deleted" in printed and "2 restored, 1 deleted" in printed, printed
    assert printed.count("the real invoice") == 3, printed


@pytest.mark.integration
def test_a_virtual_disk_is_attached_copied_and_failed_over(tmp_path):
    printed = follow(["virtual-disks.md"], tmp_path)
    assert "wrote 1048576/1048576" in printed and "boot-2 has every write" in printed, printed


def test_the_reference_of_commands_is_up_to_date():
    generated = command_reference.page(os.environ.get("MERIDIAN_BIN") or shutil.which("meridian"))
    assert generated == command_reference.PAGE.read_text(), "run `make reference`"


@pytest.mark.integration
def test_the_site_has_every_page_and_no_broken_link(tmp_path):
    if not shutil.which("mdbook"):
        pytest.skip("mdbook is not installed")
    done = subprocess.run([sys.executable, ROOT / "docs/build_site.py", tmp_path], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "MINIO_ROOT_USER" in next(tmp_path.glob("searchindex*.js")).read_text()


def anchors(page):
    """The anchors of a page's headings, as GitHub makes them."""
    without_code = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", without_code, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_have_targets(page):
    text = re.sub(r"^```.*?^```$|`[^`\n]*`", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, anchor = target.partition("#")
        linked = (page.parent / name).resolve() if name else page
        if not linked.exists() or (anchor and linked.suffix == ".md" and anchor not in anchors(linked)):
            broken.append(target)
    assert not broken, f"{page.relative_to(ROOT)} has broken links: {broken}"

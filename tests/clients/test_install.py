"""`make` says what it will do with sudo before it calls sudo (.ci/packages.sh)."""

import os
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("line", "announcement"),
    [
        (". .ci/packages.sh; install_packages first second", "Installing first second from apt, with sudo"),
        (". .ci/packages.sh; install_packages", "Updating apt's lists of packages, with sudo"),
        (". .ci/skipped.sh; install_for_tests bash no-such-program:third", "Installing third from apt, with sudo"),
    ],
)
def test_packages_are_named_before_sudo_runs(tmp_path, line, announcement):
    output = tmp_path / "output"
    # These stand in for a user who is not root, and for a sudo that only notes its call.
    for name, script in {"id": "echo 1000", "sudo": f"echo sudo was called >>'{output}'"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    with output.open("a") as file:
        subprocess.run(["bash", "-c", line], cwd=ROOT, env=env, stdout=file, stderr=file, check=True)
    assert output.read_text().splitlines()[:2] == [f"{announcement} ...", "sudo was called"]


def test_no_other_script_installs_with_sudo():
    scripts = [ROOT / "Makefile", *ROOT.glob(".ci/**/*.sh"), *ROOT.glob("compose/**/*.sh")]
    lines = [(path.name, line) for path in scripts for line in path.read_text().splitlines()]
    installing = {name for name, line in lines if re.search(r"^[^#]*\b(sudo|as_root)\b.*\bapt(-get)? ", line)}
    assert installing == {"packages.sh"}, "use install_packages, which names the packages first"

"""This version opens the data directories of every release. `release_fixture.py` makes them."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.parametrize("release", ["0.1.0"])
def test_the_data_of_a_release_can_be_read_and_changed(release, tmp_path):
    words = [sys.executable, HERE / "release_fixture.py", "check", HERE.parent / f"releases/{release}.tar.gz", tmp_path]
    ran = subprocess.run(["sh", "-c", 'exec "$@"', "sh", *words], capture_output=True, text=True, timeout=600)
    if ran.stderr.startswith("unshare:"):
        pytest.skip(ran.stderr)
    assert ran.returncode == 0, ran.stdout + ran.stderr

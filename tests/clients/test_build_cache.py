"""Clones share one build folder (.ci/env.sh). Each must run its own code, and compile only what differs."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ENV = Path(__file__).parents[2] / ".ci/env.sh"
MAIN = "probe/src/main.rs"
FILES = {
    "Cargo.toml": '[workspace]\nmembers = ["probe"]\nresolver = "3"\n',
    "Cargo.lock": "",
    "probe/Cargo.toml": '[package]\nname = "meridian-probe"\nedition = "2024"\n',
}


def printing(expression):
    return {MAIN: f'fn main() {{ print!("{{}}", {expression}) }}'}


def run_clone(clone, files):
    """Creates a clone that is older than any build. Returns what its program prints, and whether it was compiled."""
    for name, text in {**FILES, **files}.items():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).write_text(text)
        os.utime(clone / name, (1, 1))
    command = ["bash", "-euo", "pipefail", "-c", f". '{ENV}'; discard_builds_of_other_clones; cargo run --offline"]
    env = {**os.environ, "CARGO_TARGET_DIR": str(clone.parent / "target")}
    done = subprocess.run(command, cwd=clone, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout, "Compiling" in done.stderr


def test_an_equal_clone_compiles_nothing(tmp_path):
    assert run_clone(tmp_path / "a", printing(1)) == ("1", True)
    assert run_clone(tmp_path / "b", printing(1)) == ("1", False)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_different_clone_runs_its_own_code(tmp_path, is_deleted):
    run_clone(tmp_path / "a", printing(1))
    if is_deleted:
        shutil.rmtree(tmp_path / "a")
    assert run_clone(tmp_path / "b", printing(2))[0] == "2"


def test_a_clone_includes_its_own_files_from_outside_the_crate(tmp_path):
    for name in "ab":
        assert run_clone(tmp_path / name, {**printing('include_str!("../../page")'), "page": name})[0] == name


def test_a_clone_knows_its_own_path(tmp_path):
    for name in "ab":
        assert run_clone(tmp_path / name, printing('env!("CARGO_MANIFEST_DIR")'))[0] == str(tmp_path / name / "probe")

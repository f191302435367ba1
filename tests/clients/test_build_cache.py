"""Clones share one build folder (.ci/env.sh). Each must run its own code, and compile only what differs."""

import os
import shutil
import subprocess
import time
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


def bash(clone, line, **variables):
    env = {name: value for name, value in os.environ.items() if name != "CI" and not name.startswith("ROCKSDB_")}
    env |= {"CARGO_TARGET_DIR": str(clone.parent / "target"), **variables}
    done = subprocess.run(["bash", "-euo", "pipefail", "-c", line], cwd=clone, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done


def create(clone, files, modified=1):
    """By default, the clone is older than any build."""
    for name, text in {**FILES, **files}.items():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).write_text(text)
        os.utime(clone / name, (modified, modified))


def run_clone(clone, files, variables, modified=1):
    """Creates a clone. Returns what its program prints, and whether it was compiled."""
    create(clone, files, modified)
    done = bash(clone, f". '{ENV}'; discard_builds_of_other_clones; cargo run --offline", **variables)
    return done.stdout, "Compiling" in done.stderr


@pytest.fixture(params=[{}, {"CI": "true"}], ids=["at a desk", "in CI"])
def variables(request):
    return request.param


def test_an_equal_clone_compiles_nothing(tmp_path, variables):
    assert run_clone(tmp_path / "a", printing(1), variables) == ("1", True)
    assert run_clone(tmp_path / "b", printing(1), variables) == ("1", False)


def test_a_fresh_clone_compiles_nothing_in_ci(tmp_path):
    run_clone(tmp_path / "a", printing(1), {})
    assert run_clone(tmp_path / "b", printing(1), {"CI": "true"}, modified=time.time()) == ("1", False)


def test_the_times_of_files_stay_outside_of_ci(tmp_path):
    for name, modified in {"a": 1, "b": 2}.items():
        run_clone(tmp_path / name, {**printing(modified), "equal": ""}, {}, modified)
        assert [(tmp_path / name / file).stat().st_mtime for file in (MAIN, "equal")] == [modified] * 2


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_different_clone_runs_its_own_code(tmp_path, variables, is_deleted):
    run_clone(tmp_path / "a", printing(1), variables)
    if is_deleted:
        shutil.rmtree(tmp_path / "a")
    assert run_clone(tmp_path / "b", printing(2), variables)[0] == "2"


def test_a_clone_runs_its_own_code_if_the_other_got_the_same_after_its_build(tmp_path, variables):
    run_clone(tmp_path / "a", printing(1), variables)
    (tmp_path / "a" / MAIN).write_text(printing(2)[MAIN])
    assert run_clone(tmp_path / "b", printing(2), variables)[0] == "2"


def test_a_clone_runs_its_own_code_of_a_library(tmp_path, variables):
    files = {
        **printing("meridian_part::NAME"),
        "probe/Cargo.toml": FILES["probe/Cargo.toml"] + '[dependencies]\nmeridian-part.path = "../part"\n',
        "part/Cargo.toml": '[package]\nname = "meridian-part"\nedition = "2024"\n',
    }
    for name in "aba":
        library = {"part/src/lib.rs": f'pub const NAME: &str = "{name}";'}
        assert run_clone(tmp_path / name, {**files, **library}, variables)[0] == name


def test_a_clone_includes_its_own_files_from_outside_the_crate(tmp_path, variables):
    for name in "ab":
        files = {**printing('include_str!("../../page")'), "page": name}
        assert run_clone(tmp_path / name, files, variables)[0] == name


def test_a_clone_knows_its_own_path(tmp_path, variables):
    for name in "ab":
        printed, _ = run_clone(tmp_path / name, printing('env!("CARGO_MANIFEST_DIR")'), variables)
        assert printed == str(tmp_path / name / "probe")


def test_the_cargo_of_rust_analyzer_finds_the_archive_of_make_while_it_exists(tmp_path):
    """If this fails after an update of RocksDB, write the new version into .cargo/config.toml."""
    clone, root = tmp_path / "a", ENV.parents[1]
    files = {name: (root / name).read_text() for name in (".cargo/config.toml", "Cargo.lock")}
    script = 'fn main() { println!("cargo::warning=archive: {:?}", option_env!("ROCKSDB_LIB_DIR")) }'
    create(clone, {**printing(1), **files, "probe/build.rs": script})
    make = f""". '{ENV}'; folder=$(rocksdb_folder); mkdir -p "$folder"; touch "$folder/librocksdb.a"
        build_rocksdb_archive; printf %s "$folder" """
    folder = bash(clone, make, MERIDIAN_CACHE=str(tmp_path / "cache")).stdout
    check = "cargo check --offline --workspace --all-targets"
    assert f'archive: Some("{folder}")' in bash(clone, check).stderr
    shutil.rmtree(tmp_path / "cache")
    assert "archive: None" in bash(clone, check).stderr

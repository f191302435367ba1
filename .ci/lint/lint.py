"""Runs ruff, mypy, ShellCheck and ESLint on all scripts of a repository that exempt.txt does not list.

A file counts whether or not git tracks it, unless git ignores it. .ci/lint.sh installs the linters and starts this.
Usage: lint.py REPOSITORY
"""

import enum
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXEMPT = Path(".ci/lint/exempt.txt")
# Release 0.1.0. Only its files may be exempt.
RELEASE = "f2b97e40"


class Language(enum.Enum):
    PYTHON = enum.auto()
    SHELL = enum.auto()
    JAVASCRIPT = enum.auto()


EXTENSIONS = {
    Language.PYTHON: {".py", ".pyi"},
    Language.SHELL: {".sh", ".bash"},
    Language.JAVASCRIPT: {".js", ".mjs", ".cjs", ".jsx", ".ts", ".mts", ".cts", ".tsx"},
}
FIRST_LINES = {
    Language.PYTHON: rb"#!.*[/ ]python",
    Language.SHELL: rb"#!.*[/ ](ba|da|k)?sh\b|# shellcheck shell=",
    Language.JAVASCRIPT: rb"#!.*[/ ]node(js)?\b",
}


def language_of(path: Path) -> Language | None:
    for language, extensions in EXTENSIONS.items():
        if path.suffix in extensions:
            return language
    with path.open("rb") as file:
        first_line = file.readline(200)
    return next((language for language, pattern in FIRST_LINES.items() if re.match(pattern, first_line)), None)


def is_test(path: Path) -> bool:
    """The modules beside the tests of tests/clients are their fixtures."""
    return path.is_relative_to("tests/clients") or path.name.startswith("test_") or path.name == "conftest.py"


def git(*arguments: str) -> str | None:
    """Returns what git prints, or None if it fails."""
    done = subprocess.run(["git", *arguments], capture_output=True, text=True)
    return done.stdout if done.returncode == 0 else None


def entries(text: str) -> set[Path]:
    return {Path(line) for line in text.splitlines() if line and not line.startswith("#")}


def faults_of_list(exempt: set[Path], files: set[Path]) -> list[str]:
    """The list may only shrink. A shallow clone does not have the release, so there only the last commit is known."""
    added: set[Path] = set()
    for earlier in git("ls-tree", "-r", "--name-only", RELEASE), git("show", f"HEAD:{EXEMPT}"):
        if earlier is not None:
            added |= exempt - entries(earlier)
    faults = [f"{EXEMPT} may only shrink: remove {path} from it, and fix that file" for path in sorted(added)]
    return faults + [f"{EXEMPT} lists {path}, which is gone: remove the line" for path in sorted(exempt - files)]


def failed_linters(files: set[Path]) -> list[str]:
    scripts: dict[Language | None, list[Path]] = {language: [] for language in (*Language, None)}
    for path in sorted(files):
        scripts[language_of(path)].append(path)
    failed: list[str] = []

    def run(command: list[str], paths: list[Path]) -> None:
        if paths and subprocess.run([*command, "--", *paths]).returncode != 0 and command[0] not in failed:
            failed.append(command[0])

    run(["ruff", "check", "--quiet", "--no-cache", f"--config={ROOT}/ruff.toml"], scripts[Language.PYTHON])
    typed = [path for path in scripts[Language.PYTHON] if not is_test(path)]
    # mypy refuses two modules of the same name in one run.
    for folder in sorted({path.parent for path in typed}):
        in_folder = [path for path in typed if path.parent == folder]
        run(["mypy", "--no-error-summary", f"--config-file={ROOT}/.ci/lint/mypy.ini"], in_folder)
    run(["shellcheck", "--external-sources", "--source-path=SCRIPTDIR"], scripts[Language.SHELL])
    eslint_rules = ROOT / "node/gateways/console/eslint.config.js"
    run(["eslint", "--max-warnings=0", f"--config={eslint_rules}"], scripts[Language.JAVASCRIPT])
    return failed


def main(repository: str) -> int:
    os.chdir(repository)
    listing = git("ls-files", "-z", "--cached", "--others", "--exclude-standard")
    if listing is None:
        print(f"error: git can't list the files of {repository}; run `git status` there to see why", file=sys.stderr)
        return 2
    files = {Path(name) for name in listing.split("\0") if os.path.isfile(name)}
    exempt = entries(EXEMPT.read_text())
    faults = faults_of_list(exempt, files)
    faults += [f"{linter} failed" for linter in failed_linters(files - exempt)]
    for fault in faults:
        print(f"error: {fault}", file=sys.stderr)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))

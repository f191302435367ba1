"""`make lint` (.ci/lint.sh) refuses a new file with a lint in each language, and leaves the exempt files alone."""

import subprocess
from pathlib import Path

import pytest

LINT = Path(__file__).parents[2] / ".ci/lint.sh"
EXEMPT = ".ci/lint/exempt.txt"
UNUSED_IMPORT = "import os\n"
UNTYPED = "def double(number):\n    return 2 * number\n"
UNQUOTED = "#!/bin/sh\nrm $1\n"
UNDEFINED = "console.log(missing);\n"
COMMIT = "git add -A && git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit -qm files"


class Repository:
    """Has one exempt file with a lint. Like a shallow clone, it does not have the commit of release 0.1.0."""

    def __init__(self, folder):
        self.folder = folder
        self.write({"old.py": UNUSED_IMPORT, EXEMPT: "old.py\n", ".gitignore": "ignored.py\n"})
        self.shell(f"git init -q && {COMMIT}")

    def write(self, files):
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def shell(self, line):
        subprocess.run(["bash", "-c", line], cwd=self.folder, check=True)

    def lint(self):
        done = subprocess.run(["bash", LINT, self.folder], capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)


def test_clean_exempt_and_ignored_files_pass_and_tests_need_no_types(repository):
    repository.write(
        {
            "ignored.py": UNUSED_IMPORT,
            "new.py": "import old\n\nprint(old)\n",
            "other/new.py": "def double(number: int) -> int:\n    return 2 * number\n",
            "compose/test_new.py": UNTYPED,
            "tests/clients/fixtures.py": UNTYPED,
            "new.sh": '#!/bin/sh\nrm "$1"\n',
            "new.mjs": "console.log(process.argv);\n",
            "new.tsx": "export const Name = (props: { name: string }) => <b>{props.name}</b>;\n",
            "node-script": "#!/usr/bin/env node\nconsole.log(1);\n",
        }
    )
    status, output = repository.lint()
    assert status == 0, output


@pytest.mark.parametrize(
    ("name", "text", "linter", "rule"),
    [
        ("new.py", UNUSED_IMPORT, "ruff", "F401"),
        ("tests/clients/test_new.py", UNUSED_IMPORT, "ruff", "F401"),
        ("script", "#!/usr/bin/env python3\n" + UNUSED_IMPORT, "ruff", "F401"),
        ("new.py", UNTYPED, "mypy", "no-untyped-def"),
        ("tests/peers/new.py", 'count: int = "one"\n', "mypy", "assignment"),
        ("script", "#!/usr/bin/python3\n" + UNTYPED, "mypy", "no-untyped-def"),
        ("tests/new name.sh", UNQUOTED, "shellcheck", "SC2086"),
        (".ci/script", UNQUOTED, "shellcheck", "SC2086"),
        ("tests/clients/new.mjs", UNDEFINED, "eslint", "no-undef"),
        (".ci/script", "#!/usr/bin/env node\n" + UNDEFINED, "eslint", "no-undef"),
        ("new.tsx", "export const value: any = <b />;\n", "eslint", "no-explicit-any"),
    ],
)
def test_a_new_file_with_a_lint_fails(repository, name, text, linter, rule):
    repository.write({name: text})
    status, output = repository.lint()
    assert status == 1 and f"error: {linter} failed" in output and rule in output, output


def test_a_commit_does_not_make_a_file_exempt(repository):
    repository.write({"new.py": UNUSED_IMPORT})
    repository.shell(COMMIT)
    status, output = repository.lint()
    assert status == 1 and "F401" in output, output


def test_the_list_of_exempt_files_may_only_shrink(repository):
    repository.write({"new.py": UNUSED_IMPORT, EXEMPT: "new.py\nold.py\n"})
    (repository.folder / "old.py").unlink()
    status, output = repository.lint()
    assert status == 1 and "may only shrink: remove new.py" in output and "old.py, which is gone" in output, output

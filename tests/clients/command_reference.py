"""Generates docs/reference/commands.md from the help texts of the program.

Usage: command_reference.py MERIDIAN
"""

import re
import subprocess
import sys
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/reference/commands.md"
COMMON = "Options of every command"
INTRODUCTION = """# Commands

This page is generated from the program's help texts. `meridian COMMAND --help` prints the same on a terminal.

Exit codes: 0 done, 1 failed or a warning, 2 wrong input, wrong configuration or a timeout.
"""
# Matches a help line that names an argument, option or command. The second capture group is the first line of the
# description. That group is missing if the description begins on the next line.
ENTRY = re.compile(r"^ {2,6}((?:-\w, )?(?:--|<|\[|[a-z]).*?)(?: {2,}(\S.*))?$")


def sections(program, words):
    """Parses the help of a command into a dict from each heading to a list of (name, description). The lines before
    the first heading are stored under the empty string."""
    done = subprocess.run([program, *words, "-h"], capture_output=True, text=True, check=True, env={"COLUMNS": "100"})
    found, heading = {"": []}, ""
    for line in done.stdout.splitlines():
        if line.endswith(":") and not line.startswith(" "):
            heading = line[:-1]
            found[heading] = []
        elif heading and (entry := ENTRY.match(line)):
            found[heading].append([entry[1], entry[2] or ""])
        elif heading and line.strip():
            found[heading][-1][1] = f"{found[heading][-1][1]} {line.strip()}".strip()
        elif line.strip():
            found[""].append(line.strip())
    return found


def sentence(text):
    text = re.sub(r" *\[env: (\w+)=?\]", r". Environment: `\1`", text)
    text = re.sub(r" *\[default: (.*?)\]", r". Default: `\1`", text)
    text = re.sub(r" *\[possible values: (.*?)\]", r". Values: \1", text)
    text = text.replace("..", ".").removeprefix(". ").replace("|", "\\|")
    return text if not text or text.endswith(".") else f"{text}."


def table(entries):
    entries = [
        (name.replace("|", "\\|"), text) for name, text in entries if name not in ("-h, --help", "-V, --version")
    ]
    rows = [f"| `{name}` | {sentence(text)} |" for name, text in entries]
    return ["", "| option | meaning |", "|---|---|", *rows] if rows else []


def describe(program, words, lines):
    """Appends the documentation of a command and of its subcommands to `lines`."""
    help_text = sections(program, words)
    about, _, usage = " ".join(help_text[""]).partition(" Usage: ")
    # The first page has a heading for each task.
    headings = ["Commands"] if words else [heading for heading in help_text if heading not in ("", COMMON)]
    commands = [name for heading in headings for name, _ in help_text.get(heading, []) if name != "help"]
    if words:
        lines += ["", f"{'##' if len(words) == 1 else '###'} {' '.join(words)}", "", sentence(about)]
        # If the subcommand is optional, the help has a second usage line for the subcommand. Drop that line.
        usage = re.sub(r" meridian [a-z ]+<COMMAND>$", "", usage)
        if not usage.endswith("<COMMAND>"):
            lines += ["", "```text", usage, "```"]
            lines += table(help_text.get("Arguments", []) + help_text.get("Options", []))
    else:
        lines += ["", f"## {COMMON}", *table(help_text[COMMON])]
    for command in commands:
        describe(program, [*words, command], lines)


def page(program):
    lines = []
    describe(program, [], lines)
    return INTRODUCTION + "\n".join(lines) + "\n"


if __name__ == "__main__":
    PAGE.parent.mkdir(exist_ok=True)
    PAGE.write_text(page(sys.argv[1]))

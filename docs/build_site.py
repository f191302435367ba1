"""`make docs`: builds the documentation into a site with search, by mdBook.

Usage: build_site.py DIRECTORY

The site has the layout of the repository, so that the same links work in both. Its table of contents follows
docs/README.md. The build fails if a page is not listed there, or if a link has no target.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\[([^\]]*)\]\(([^)\s#:]+)(?:#[^)\s]*)?\)")
# Without the default preprocessors, README.md keeps its name, and links to it work.
BOOK = """[book]
title = "Meridian"
[build]
use-default-preprocessors = false
create-missing = false
[output.html]
no-section-label = true
fold = { enable = true }
print = { enable = false }
"""


def links(page, text):
    """The titles of the links in a part of a page, and their targets from the root."""
    text = re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)
    return [(title, (ROOT / page.parent / target).resolve().relative_to(ROOT)) for title, target in LINK.findall(text)]


def contents():
    """Returns mdBook's SUMMARY.md, and the pages in it."""
    index = Path("docs/README.md")
    lines, pages = ["[Meridian](README.md)", f"[All pages]({index})"], [Path("README.md"), index]
    for line in (ROOT / index).read_text().splitlines():
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")
        for title, page in links(index, line):
            lines.append(f"- [{title}]({page})")
            pages.append(page)
            # The pages of a folder are listed below its README.md.
            is_folder = page.name == "README.md" and page.parts[0] == "docs"
            for other in sorted(set((ROOT / page).parent.glob("*.md")) - {ROOT / page}) if is_folder else []:
                pages.append(other.relative_to(ROOT))
                lines.append(f"  - [{other.read_text().splitlines()[0].lstrip('# ')}]({pages[-1]})")
    return "\n".join(lines) + "\n", pages


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.targets, self.anchors = [], {""}
        self.feed(path.read_text())

    def handle_starttag(self, _tag, attributes):
        self.targets += [value for name, value in attributes if name in ("href", "src") and value]
        self.anchors |= {value for name, value in attributes if name == "id"}


def broken_links(site):
    pages = {path: Page(path) for path in site.rglob("*.html") if path.name != "404.html"}
    for path, page in pages.items():
        for link in (urlsplit(target) for target in page.targets if not urlsplit(target).scheme):
            target = (path.parent / unquote(link.path)).resolve() if link.path else path
            if not target.is_file() or (target in pages and unquote(link.fragment) not in pages[target].anchors):
                yield f"{path.relative_to(site)}: {link.geturl()} has no target"


def build(site):
    """Returns what is wrong."""
    summary, pages = contents()
    with tempfile.TemporaryDirectory() as book:
        linked = {target for page in pages for _, target in links(page, (ROOT / page).read_text())}
        for file in filter(lambda file: (ROOT / file).is_file(), {*pages, *linked}):
            Path(book, "src", file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, Path(book, "src", file))
        Path(book, "src/SUMMARY.md").write_text(summary)
        Path(book, "book.toml").write_text(BOOK)
        subprocess.run(["mdbook", "build", book], check=True)
        # mdBook would empty the directory, which may be any that the user has named.
        shutil.copytree(Path(book, "book"), site, dirs_exist_ok=True)
        problems = list(broken_links(Path(book, "book").resolve()))
    unlisted = {page.relative_to(ROOT) for page in ROOT.glob("docs/**/*.md")} - set(pages)
    return problems + [f"docs/README.md does not list {page}" for page in sorted(unlisted)]


if __name__ == "__main__":
    if problems := build(Path(sys.argv[1])):
        sys.exit("\n".join(problems))
    print(f"wrote {sys.argv[1]}/index.html")

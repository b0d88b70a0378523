"""MkDocs hooks that make a self-contained site of pages that are also read in the repository.

The README becomes the home page, and every other linked file outside docs/ a page under source/.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import references
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = references.ROOT
DOCS = ROOT / "docs"
WRAP_MESSAGES = "<style>pre > code { white-space: pre-wrap; }</style>\n"
CODE_OR_LINK = re.compile(r"^```.*?^```|\]\((?!\w+:)([^)#\s]+)", re.MULTILINE | re.DOTALL)


def place_of(path: Path) -> Path:
    """Returns the path within the site of a file of the repository."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS)
    if path == ROOT / "README.md":
        return Path("index.md")
    return Path("source", str(path.relative_to(ROOT)).removesuffix(".md") + ".md")


def markdown_of(path: Path) -> str:
    text = path.read_text(encoding="utf-8")
    if path.suffix != ".md":
        header = f"---\nsearch: {{exclude: true}}\n---\n# {path.relative_to(ROOT)}"
        return f"{header}\n\n```{path.suffix[1:]}\n{text}```\n"
    # A search for a message should find its remedy first.
    if path in (DOCS / "troubleshooting.md", DOCS / "resumes.md"):
        return f"---\nsearch: {{boost: 4}}\n---\n{text}\n{WRAP_MESSAGES}"
    generate = references.GENERATORS.get(path)
    return generate(text) if generate else text


def relink(path: Path, linked: list[Path]) -> str:
    """Returns a page with links to places in the site, and adds their files to `linked`."""

    def replace(match: re.Match[str]) -> str:
        if not match[1] or not (target := (path.parent / match[1]).resolve()).is_file():
            return match[0]  # MkDocs reports a broken link.
        if target not in linked and not target.is_relative_to(DOCS):
            linked.append(target)
        return "](" + os.path.relpath(place_of(target), place_of(path).parent)

    return CODE_OR_LINK.sub(replace, markdown_of(path))


def on_files(files: Files, config: MkDocsConfig) -> Files:
    pages = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
    for path in pages:  # The list grows as links are followed.
        place, text = str(place_of(path)), relink(path, pages)
        if existing := files.get_file_from_path(place):
            existing.content_string = text
        else:
            files.append(File.generated(config, place, content=text))
    return files

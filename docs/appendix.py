"""A preprocessor for mdBook. Pages link to files outside this folder, such as examples. It adds these files to the
book, so that the same links work in the repository and in the book. It also generates the reference of
the Python package."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
# The first alternative matches code, which stays as it is.
LINK = re.compile(r"(`+).*?\1|\]\(([^)#:\s]+)(?=[)#])", re.DOTALL)


def place(file: Path) -> Path:
    """The path of a file in the book."""
    if file.is_relative_to(DOCS):
        path = file.relative_to(DOCS)
    else:
        path = Path("files", str(file.relative_to(ROOT)).lstrip(".").removesuffix(".md") + ".md")
    return path.with_name("index.md") if path.name == "README.md" else path


def relink(text: str, page: Path, outside: list[Path]) -> str:
    def replace(match: re.Match[str]) -> str:
        if not match[2]:
            return match[0]
        target = (page.parent / match[2]).resolve()
        if not target.exists():
            sys.exit(f"{page} links to {match[2]}, which does not exist")
        if not target.is_relative_to(DOCS) and target not in outside:
            outside.append(target)
        return "](" + os.path.relpath(place(target), place(page).parent)

    return LINK.sub(replace, text)


def chapter(file: Path, outside: list[Path]) -> dict[str, object]:
    name = str(file.relative_to(ROOT))
    text = "\n".join(sorted(os.listdir(file))) if file.is_dir() else file.read_text(encoding="utf-8")
    if file.suffix == ".md":
        content = relink(text, file, outside)
    else:
        content = f"# {name}\n\n`````{file.suffix[1:] or 'text'}\n{text.rstrip()}\n`````\n"
    return {"name": name, "content": content, "path": str(place(file)), "sub_items": [], "parent_names": []}


def python_reference() -> str:
    command = [sys.executable, "-B", "-X", "utf8", str(DOCS / "python_api.py")]
    return subprocess.check_output(command, encoding="utf-8")


def main() -> None:
    _, book = json.load(sys.stdin)
    outside: list[Path] = []
    for page in (item["Chapter"] for item in book["items"] if "Chapter" in item):
        if page["source_path"] == "data/python-api.md":
            page["content"] = python_reference()
        page["content"] = relink(page["content"], DOCS / page["source_path"], outside)
    # The list grows during this loop, because the added pages have links too.
    chapters = {file: chapter(file, outside) for file in outside}
    book["items"].append({"PartTitle": "Files of the repository"})
    book["items"] += [{"Chapter": chapters[file]} for file in sorted(chapters)]
    json.dump(book, sys.stdout)


# mdBook first asks whether we support its renderer.
if sys.argv[1:2] != ["supports"]:
    main()

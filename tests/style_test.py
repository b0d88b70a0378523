"""Sizes of files, classes and functions, words and checks that do not belong in the tree, pages that are referred to and missing."""

import pathlib
import re
import subprocess
import sys

ROOT = pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else ".").resolve()
CODE = {".h", ".cpp", ".py", ".proto"}
FILE_LINES_WARN, FILE_LINES_MAX = 500, 800
COMMENT_COLUMNS_MAX = 100
FUNCTION_LINES_MAX, TEST_LINES_MAX = 70, 100
CLASS_FIELDS_MAX, CLASS_LINES_MAX = 30, 1000
# Classes that are older than these bounds. They may shrink, but not grow.
MORE_FIELDS = {"ChannelState": 52, "JobScenario": 45, "LighthouseState": 38, "RemoteProc": 32}
MORE_LINES = {"LighthouseState": 1300, "ChannelState": 1150, "MeshState": 1050}
# `teson launch` infers much of what a script does (docs/internals/launch.md), which tempts to add a rule for each case.
LAUNCH_LINES_MAX = 37850
FORMAT_PAGES = ["frame", "checkpoint", "tokens", "run_folder"]

# Written in pieces, so that this file passes its own test.
WORDS = {
    r"\b(TO" r"DO|FIX" r"ME|XX" r"X|HA" r"CK)\b": "unfinished work is not committed",
    r"(?<![\w.~])/(work|root|home|Users)/\w": "a path of one machine",
    r"\b[Ii]ss" r"ue #?\d": "the number of a task",
    r"^(<{7}|>{7}) ": "a conflict left in",
    r"\b(EXPECT|ASSERT)_\w+\(([^,()]+), \2\)|^\s*assert True\b": "a check that cannot fail",
}
HEAD = re.compile(r"^( {0,4})(?! )(?!namespace\b|class\b|struct\b|enum\b|union\b|if\b|for\b|while\b|switch\b|else\b|do\b|try\b|return\b"
                  r"|extern \"C\" \{|#|//|/\*|:|,|case\b|default\b|public:|private:|protected:)(?=.*\().*")

CLASS = re.compile(r"^( *)(?:class|struct) ([\w:]+)[^;{()]*\{$(.*?)^\1\};", re.M | re.S)
NO_FIELD = re.compile(r"\(|\b(using|static|struct|class|enum|operator)\b")
METHOD = re.compile(r"^(?:\w[^\n(=]*[ *&])?(\w+)::~?\w+\(", re.M)


def files():
    listed = subprocess.run(["git", "-C", str(ROOT), "ls-files", "-co", "--exclude-standard", "-z"], capture_output=True, check=False)
    if listed.returncode == 0:
        return [ROOT / name for name in listed.stdout.decode().split("\0") if name and (ROOT / name).is_file()]
    return [p for p in ROOT.rglob("*") if p.is_file() and p.relative_to(ROOT).parts[0] not in ("build", "runs", ".git")]


def long_functions(path, lines):
    """Definitions as our formatter writes them: the head begins a line, the closing brace stands alone under it."""
    start = 0
    while start < len(lines):
        head = HEAD.match(lines[start])
        opening = start
        while head and opening < min(start + 8, len(lines)) and not lines[opening].rstrip().endswith(("{", ";", "}")):
            opening += 1
        if head and opening < len(lines) and lines[opening].rstrip().endswith("{"):
            closing = re.compile("^" + head.group(1) + r"\}[;)]*$")
            # A lambda in a chain of calls closes further right, and then ends with what encloses it.
            ends = (n for n in range(opening + 1, len(lines))
                    if closing.match(lines[n]) or (lines[n].strip().startswith("}") and not lines[n].startswith(head.group(1))))
            end = next(ends, None)
            limit = TEST_LINES_MAX if path.stem.endswith("_test") else FUNCTION_LINES_MAX
            if end is not None and end - start + 1 > limit:
                yield f"{start + 1}: a function of {end - start + 1} lines, at most {limit}"
        start += 1


def without_blocks(body):
    """Drops comments, literals and all that stands in braces."""
    body, removed = re.sub(r'//.*|"(?:\\.|[^"\\\n])*"|\'\\?.\'', "", body), 1
    while removed:
        body, removed = re.subn(r"(\) *(?:const)?(?: override)? *)?\{[^{}]*\}", lambda found: ");" if found[1] else " ", body)
    return body


def count_struct_fields(body):
    declarations = (re.sub(r"<.*>|=.*", "", each, flags=re.S) for each in without_blocks(body).split(";"))
    return sum(each.count(",") + 1 for each in declarations if re.search(r"\w[ &*]+\w", each) and not NO_FIELD.search(each))


def count_fields(body):
    """Data members end in an underscore. A member whose type is a struct of the class's own counts as that struct's fields."""
    flat = without_blocks(body)
    count = len(set(re.findall(r"\b[a-z]\w*_\b", flat)))
    for found in CLASS.finditer(body):
        if found[0].lstrip().startswith("struct") and re.search(rf"^ *(std::optional<)?{found[2]}>? \w+_\b", flat, re.M):
            count += count_struct_fields(found[3]) - 1
    return count


def classes_in(text):
    for found in CLASS.finditer(text):
        yield found[2], found[3]
        yield from classes_in(found[3])


def large_classes(paths):
    """A class's lines are those of its header and of the sources that define its methods."""
    texts = {path: path.read_text(errors="replace") for path in paths
             if path.suffix in (".h", ".cpp") and "releases" not in path.relative_to(ROOT).parts}
    owners = {path: set(METHOD.findall(text)) for path, text in texts.items()}
    for path, text in texts.items():
        for name, body in classes_in(text):
            where = f"{path.relative_to(ROOT)}: {name} has"
            if (fields := count_fields(body)) > MORE_FIELDS.get(name, CLASS_FIELDS_MAX):
                yield f"{where} {fields} fields, at most {CLASS_FIELDS_MAX}"
            own = {path} | {other for other, names in owners.items()
                            if name in names and other.parent == path.parent}
            lines = sum(texts[each].count("\n") for each in own)
            if lines > MORE_LINES.get(name, CLASS_LINES_MAX):
                yield f"{where} {lines} lines in {len(own)} files, at most {CLASS_LINES_MAX}"


def grown_parts():
    paths = (ROOT / "python/teson/launch").rglob("*.py")
    if (lines := sum(path.read_bytes().count(b"\n") for path in paths)) > LAUNCH_LINES_MAX:
        yield f"python/teson/launch has {lines} lines, at most {LAUNCH_LINES_MAX}: take an exact way or stop, and add no analysis"


def faults_of(path):
    relative = path.relative_to(ROOT)
    if relative.parts[:3] == ("tests", "fuzz", "corpus") or path.suffix in (".png", ".safetensors", ".gz", ".xz"):
        return  # what a decoder may meet
    if relative.parts[:2] == ("tests", "releases") and "examples" in relative.parts:
        return  # kept as released
    try:
        text = path.read_text(encoding="utf-8")
    except UnicodeDecodeError:
        yield f"{relative}: not UTF-8"
        return
    lines = text.splitlines()
    for number, line in enumerate(lines, 1):
        for pattern, why in WORDS.items():
            if re.search(pattern, line):
                yield f"{relative}:{number}: {why}: {line.strip()[:100]}"
    if path.suffix in CODE:
        if len(lines) > FILE_LINES_MAX:
            yield f"{relative}: {len(lines)} lines, at most {FILE_LINES_MAX}"
        elif len(lines) > FILE_LINES_WARN:
            print(f"note: {relative} has {len(lines)} lines; over {FILE_LINES_WARN} a file wants to be two")
    if path.suffix == ".h" and "#pragma once" not in text:
        yield f"{relative}: no #pragma once"
    if path.suffix in (".h", ".cpp"):
        yield from (f"{relative}:{number}: a comment of {len(line)} columns, at most {COMMENT_COLUMNS_MAX}"
                    for number, line in enumerate(lines, 1) if line.lstrip().startswith("//") and len(line) > COMMENT_COLUMNS_MAX)
        yield from (f"{relative}:{fault}" for fault in long_functions(path, lines))
    is_released = re.match(r"tests/releases/[0-9a-f]{7,8}/", str(relative))  # It cites the manual of its time.
    if path.suffix in (".h", ".cpp", ".md", ".cmake", ".toml") and not is_released:
        for name in re.findall(r"\bdocs/[\w/]+\.md\b", text):
            if not (ROOT / name).exists():
                yield f"{relative}: refers to {name}, which is not there"
    if path.suffix == ".md":
        prose = re.sub(r"^```.*?^```", "", text, flags=re.M | re.S)
        for link in re.findall(r"\]\((?!\w+:|#)([^)#\s]+)", prose):
            if not (path.parent / link).exists():
                yield f"{relative}: links to {link}, which is not there"


def main():
    faults = [fault for path in sorted(files()) for fault in faults_of(path)]
    faults += large_classes(sorted(files()))
    faults += grown_parts()
    faults += [f"docs/formats/{page}.md: every file of ours and every frame has its page"
               for page in FORMAT_PAGES if not (ROOT / "docs/formats" / f"{page}.md").exists()]
    print("\n".join(faults) or "no faults")
    sys.exit(1 if faults else 0)


if __name__ == "__main__":
    main()

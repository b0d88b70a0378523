"""Turns the signatures and Google-style docstrings of the Python package into Markdown.

It reads the sources and imports nothing, so it needs neither torch nor a build.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

PACKAGES = Path(__file__).resolve().parents[2] / "python"
SIGNATURE_COLUMNS = 88
# The other classes' constructors are internal, or take their fields.
MADE_BY_USERS = {"KubernetesJob", "LocalJob", "ProcessJob", "RDMABuffer", "SlurmJob", "SSHJob"}
# These have sections of their own, so their subclasses do not repeat their members.
DESCRIBED_BASES = {"JobTrait", "Mesh"}
# These are described, but users do not import them, so their headings have no module.
UNEXPORTED = {"Mesh"}
# The manual leaves out the names that exist only so that Monarch's programs find them.
STUB = re.compile(
    r"Has no effect|Does nothing|Is not provided|Raises an error, since|Only fills in"
)
SECTION = re.compile(r"^(Args|Returns|Raises):\n((?:    .*\n?)+)", re.M)
Function = (ast.FunctionDef, ast.AsyncFunctionDef)


def parse(module: str) -> tuple[list[ast.stmt], str]:
    """Returns a module's statements, and the package in which its relative imports begin."""
    path = PACKAGES / module.replace(".", "/")
    if path.is_dir():
        return ast.parse((path / "__init__.py").read_bytes()).body, module
    return ast.parse(path.with_suffix(".py").read_bytes()).body, module.rpartition(".")[0]


def find(module: str, name: str) -> tuple[ast.stmt, str] | None:
    """Follows imports within our package to a name's last definition. Returns its module too."""
    statements, package = parse(module)
    for each in reversed(statements):
        if isinstance(each, (*Function, ast.ClassDef)) and each.name == name:
            return each, module
        if isinstance(each, ast.Assign) and ast.unparse(each.targets[0]) == name:
            return each, module
        if isinstance(each, ast.ImportFrom) and name in (alias.name for alias in each.names):
            source = f"{package}.{each.module}" if each.level else str(each.module)
            return find(source, name) if source.startswith("teson.") else None
    return None


def members(owner: ast.ClassDef, module: str) -> dict[str, ast.stmt]:
    """Returns a class's methods and annotated fields by name, including the inherited ones."""
    found: dict[str, ast.stmt] = {}
    for base in owner.bases:
        parent = find(module, ast.unparse(base).partition("[")[0])
        if parent and isinstance(parent[0], ast.ClassDef) and parent[0].name not in DESCRIBED_BASES:
            found |= members(parent[0], parent[1])
    for each in owner.body:
        if isinstance(each, Function):
            found[each.name] = each
        elif isinstance(each, ast.AnnAssign):
            found[ast.unparse(each.target)] = each
    return found


def signature(name: str, function: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    returns = ast.unparse(function.returns) if function.returns else ""
    if any("property" in ast.unparse(each) for each in function.decorator_list):
        return f"{name}: {returns}"
    # A comma within brackets belongs to an annotation or a default.
    parameters = [""]
    for piece in ast.unparse(function.args).split(", "):
        is_open = len(re.findall(r"[(\[]", parameters[-1])) > len(
            re.findall(r"[)\]]", parameters[-1])
        )
        parameters.append(f"{parameters.pop()}, {piece}" if is_open else piece)
    parameters = [each for each in parameters if each]
    if parameters and parameters[0].partition(":")[0] in ("self", "cls"):
        del parameters[0]
    parameters = [each.replace("=", " = ", ":" in each) for each in parameters]
    if parameters[:1] == ["/"]:
        del parameters[0]
    start = f"async {name}(" if isinstance(function, ast.AsyncFunctionDef) else f"{name}("
    end = f") -> {returns}" if returns and function.name != "__init__" else ")"
    line = start + ", ".join(parameters) + end
    if len(line) <= SIGNATURE_COLUMNS:
        return line
    return start + "\n" + "".join(f"    {each},\n" for each in parameters) + end


def as_list(section: re.Match[str]) -> str:
    heading, body = section[1], textwrap.dedent(section[2])
    if heading == "Returns":
        return f"\n**Returns:** {' '.join(body.split())}\n"
    entries = re.findall(r"^(\S.*?): (.*(?:\n .*)*)", body, re.M)
    lines = "".join(f"- `{name}`: {' '.join(text.split())}\n" for name, text in entries)
    return f"\n**{heading}:**\n\n{lines}"


def prose(definition: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> str:
    text = SECTION.sub(as_list, ast.get_docstring(definition) or "")
    text = re.sub(r"\bdocs/([\w/]+\.md)", r"[\1](../\1)", text)
    return "\n" + re.sub(r"\n{3,}", "\n\n", text).strip() + "\n" if text else ""


def is_stub(definition: ast.stmt) -> bool:
    if not isinstance(definition, (*Function, ast.ClassDef)):
        return False
    return bool(STUB.match(ast.get_docstring(definition) or ""))


def code(text: str) -> str:
    return f"\n```python\n{text}\n```\n"


def class_parts(name: str, owner: ast.ClassDef, module: str) -> Iterator[str]:
    found = members(owner, module)
    if name in MADE_BY_USERS and isinstance(init := found["__init__"], Function):
        yield code(signature(name, init))
    yield prose(owner)
    if bases := [ast.unparse(each) for each in owner.bases if ast.unparse(each) in DESCRIBED_BASES]:
        yield f"\nIt has the members of `{bases[0]}`.\n"
    undescribed = []
    for member, each in found.items():
        if member.startswith("_") or is_stub(each):
            continue
        if isinstance(each, Function) and prose(each):
            yield code(signature(f"{name}.{member}", each)) + prose(each)
        elif isinstance(each, Function):
            undescribed.append(signature(f"{name}.{member}", each))
        elif isinstance(each, ast.AnnAssign):
            undescribed.append(f"{name}.{member}: {ast.unparse(each.annotation)}")
    if undescribed:
        yield code("\n".join(undescribed))


def describe(path: str) -> str:
    """Returns the section for `module.name`, or for `module.*` those of its `__all__`."""
    module, _, name = path.rpartition(".")
    found = find(module, "__all__" if name == "*" else name)
    if found is None:
        raise LookupError(f"{path} is not defined")
    definition, home = found
    if name == "*" and isinstance(definition, ast.Assign):
        return "".join(describe(f"{module}.{each}") for each in ast.literal_eval(definition.value))
    if is_stub(definition):
        return ""
    heading = f"\n### {name if name in UNEXPORTED else path}\n"
    if isinstance(definition, ast.ClassDef):
        return heading + "".join(class_parts(name, definition, home))
    if isinstance(definition, Function):
        return heading + code(signature(name, definition)) + prose(definition)
    return heading + code(ast.unparse(definition))

"""The Python package has layers, small folders, and no undeclared private name or patch."""

import ast
import re
import subprocess
import sys

import pytest
from harness import SOURCE

pytestmark = pytest.mark.one_process

PACKAGE = SOURCE / "python/teson"
# Each may import only those before it. The package's other modules come last.
LAYERS = """program wiring notices common replay moe reliability storage actor job torchrun
training.loss training.models training.hf training.models.hooks training.models.export
training.prepare training launch launch.compat launch.calls launch.runtime launch.files
launch.tensor launch.state launch.export launch.profiling launch.graph launch.splitting
launch.data launch.step launch.job launch.current launch.serving launch.main_process
launch.integrations launch.preflight launch.arguments launch.origin launch.command
launch.standby launch.dry_run launch.worker launch.debug replicated monarch bench""".split()
TABLES = {
    "launch": "launch/compat.py",
    "moe": "launch/compat.py",
    "torchrun": "torchrun/patches.py",
}
FILES_MAX = 20
IMPORTERS = ("import_module", "__import__")
# It leaves out our own names, and a namedtuple's.
PRIVATE = re.compile(r"_(?!teson|fields_?$|replace$|asdict$)[A-Za-z]\w*")


def layer_of(module):
    found = [each for each in LAYERS if f"{module}.".startswith(f"teson.{each}.")]
    return LAYERS.index(max(found, key=len)) if found else len(LAYERS)


def imports(tree, module):
    """Yields each imported name in full, with its name in this file."""
    for node in ast.walk(tree):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            source = module.split(".")[: -node.level] if getattr(node, "level", 0) else []
            source += filter(None, [getattr(node, "module", None)])
            for alias in node.names:
                yield ".".join([*source, alias.name]), alias.asname or alias.name.split(".")[0]


def dynamic_imports(tree):
    """Yields the names of modules that are written out in calls such as `import_module`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(IMPORTERS):
            texts = [each for each in ast.walk(node) if isinstance(each, ast.Constant)]
            yield from (str(each.value) for each in texts)


def foreign_private_names(tree, module):
    """Those that the file does not define. A mixin's members belong to the class that it joins."""
    own, used = set(), {part for name, _ in imports(tree, module) for part in name.split(".")}
    for top in tree.body:
        defined = used if getattr(top, "name", "").endswith("Mixin") else own
        for node in ast.walk(top):
            if isinstance(node, ast.FunctionDef) and node is not top:
                defined.add(node.name)
            elif isinstance(node, ast.Attribute):
                (defined if ast.unparse(node.value) == "self" else used).add(node.attr)
            elif isinstance(node, ast.Compare) and isinstance(node.left, ast.Constant):
                used.add(str(node.left.value))
            elif (
                isinstance(node, ast.Assign) and isinstance(top, ast.ClassDef) and node in top.body
            ):
                defined.update(map(ast.unparse, node.targets))
            elif isinstance(node, ast.keyword):
                used.add(node.arg or "")
            elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("attr"):
                used.update(str(each.value) for each in node.args if isinstance(each, ast.Constant))
    return set(filter(PRIVATE.fullmatch, used - own))


def roots(value):
    """The names with which a chain of attributes, or a choice among such chains, begins."""
    if isinstance(value, ast.Attribute):
        return roots(value.value)
    if isinstance(value, (ast.Tuple, ast.List, ast.BoolOp)):
        return {name for each in ast.iter_child_nodes(value) for name in roots(each)}
    return {value.id} if isinstance(value, ast.Name) else set()


def patches(tree, module, declared):
    """Yields assignments to attributes of other libraries.

    A patch that is switched on and off at every step may use an alias, if it is declared.
    """
    foreign = {here for name, here in imports(tree, module) if not name.startswith("teson")}
    foreign -= {"sys"}
    if module.startswith("teson.torchrun."):
        foreign.add("torch")
    aliases = {"module"} if module.startswith("teson.torchrun.") else set()  # of an adapter
    for node in ast.walk(tree):
        if isinstance(node, (ast.Assign, ast.AnnAssign, ast.For)):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            value = node.iter if isinstance(node, ast.For) else node.value
            if isinstance(target, ast.Name) and roots(value) & (foreign | aliases):
                aliases.add(target.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            if roots(node) & foreign or (roots(node) & aliases and f"{node.attr}=" not in declared):
                yield ast.unparse(node)


def _bypasses_interface(name):
    source = name.rpartition(".")[0]
    is_interface = source in ("teson.launch.serving", "teson.launch.serving.worker")
    is_module = (PACKAGE.parent / name.replace(".", "/")).with_suffix(".py").exists()
    return f"{name}.".startswith("teson.launch.") and (is_module or not is_interface)


def faults_of(text, module, declared):
    tree, is_launch = ast.parse(text), module.startswith("teson.launch.")
    for name in [*(name for name, _ in imports(tree, module)), *dynamic_imports(tree)]:
        is_barred = is_launch and f"{name}.".startswith("teson.training.")
        if name.startswith("teson.") and (is_barred or layer_of(name) > layer_of(module)):
            yield f"{module} may not import {name}"
        if module.startswith("teson.replicated.") and _bypasses_interface(name):
            yield f"{module} may reach launch only through teson.launch.serving, not {name}"
        if name.startswith("unittest") and module.startswith("teson.torchrun."):
            yield f"{module} may not patch through {name}"
    if table := TABLES.get(module.split(".")[1]):
        for name in sorted(foreign_private_names(tree, module) - declared[table]):
            yield f"{module} uses the private name {name}; if it is a library's, see {table}"
        for name in patches(tree, module, declared[table]):
            yield f"{module} patches {name}; do that through {table}"


@pytest.fixture(scope="module")
def declared():
    """The names in each table. Those of patches are also there with their "="."""
    found = {}
    for table in TABLES.values():
        nodes = ast.walk(ast.parse((PACKAGE / table).read_bytes()))
        text = " ".join(str(node.value) for node in nodes if isinstance(node, ast.Constant))
        found[table] = {*re.findall(r"\w+", text), *re.findall(r"\w+=", text)}
    return found


def test_the_page_of_patches_is_current():
    page = subprocess.check_output([sys.executable, SOURCE / "tools/patches_page.py"])
    assert page == (SOURCE / "docs/reference/patches.md").read_bytes(), "run tools/patches_page.py"


def test_planted_faults_are_found(declared):
    for planted in (
        "from ..step import runner",
        "from teson.training.models import task",
        "importlib.import_module('teson.replicated.front')",
        "job._runner",
        "getattr(x, '_new')",
        "class AMixin:\n def _new(self): pass",
        "class AMixin:\n _new = print",
        "'_new' in names",
        "import torch\ntorch.save = print",
        "import torch\nCLASSES = [torch.Tensor]\nfor each in CLASSES: each.new = print",
    ):
        assert len(list(faults_of(planted, "teson.launch.state.x", declared))) == 1, planted
    for planted in ("from teson.launch import current", "from teson.launch.serving import changes"):
        assert len(list(faults_of(planted, "teson.replicated.x", declared))) == 1, planted
    for planted in ("module.Trainer.new = print", "from unittest import mock", "trainer._new"):
        assert len(list(faults_of(planted, "teson.torchrun.x", declared))) == 1, planted


def test_the_package_keeps_to_its_layers(declared):
    faults, files = [], sorted(PACKAGE.rglob("*.py"))
    for path in files:
        module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        faults += faults_of(path.read_bytes(), module, declared)
    for folder in sorted({path.parent for path in files}):
        if len(list(folder.glob("*.py"))) > FILES_MAX:
            faults.append(f"{folder} has over {FILES_MAX} Python files")
        if folder.parent == PACKAGE and folder.name not in LAYERS:
            faults.append(f"{folder} is not in LAYERS")
    assert files and not faults, "\n".join(faults)

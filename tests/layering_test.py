"""A folder of teson/ includes only itself and folders above it; internal headers stay inside; libtorch stays in the training half;
headers stay light; the Python package has no import cycle."""

import ast
import graphlib
import pathlib
import re
import sys

ROOT = pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else ".").resolve()
ORDER = ["base", "net", "actor", "profile", "comm", "quorum", "console", "job", "plan", "torchft", "http", "sim",
         "data", "checkpoint", "reliability", "report", "weights", "hosts", "controller", "torchrun",
         "cuda", "train", "worker", "graph", "shard", "model", "engine"]
TORCH_FOLDERS = {"graph", "shard", "model", "engine"}
# The two programs, and who may use what: `teson` never loads libtorch, `teson-worker` never gRPC or protobuf.
NOT_IN_PROGRAM = {"apps/teson": TORCH_FOLDERS, "apps/worker": {"torchft", "http", "hosts", "controller", "torchrun"}}
# The subfolders of a folder, in order: each includes only those before it, and the folder's own files.
PARTS = {"controller": ["telemetry", "admin", "storage", "control", "takeover", "resolve", "session", "replay"]}
# Who else may look into a folder's internal/: simulations take the place of the machine under the actors.
LOOKS_INTO = {"sim": {"actor"}}

INCLUDE = re.compile(r'^\s*#\s*include\s+([<"])([^>"]+)[>"]')
TORCH = re.compile(r"^(torch|ATen|c10|caffe2)/")
GRPC = re.compile(r"^(grpc|grpcpp|google/protobuf|absl)/|\.pb\.h$")
HEAVY = re.compile(r"^(torch/torch\.h|spdlog/|nlohmann/json\.hpp|toml\+\+/|toml\.hpp|CLI/|httplib\.h|grpc|google/protobuf"
                   r"|gtest/|gmock/|rapidcheck)")
# Headers that only tests include may use a test library.
FOR_TESTS = re.compile(r"(^|_)(testing|test_model|test_support|test_util|fixture)\.h$")


def includes(path):
    for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1):
        match = INCLUDE.match(line)
        if match:
            yield number, match.group(2)


def folder_of(path):
    parts = path.relative_to(ROOT).parts
    return parts[1] if parts[0] == "teson" and len(parts) > 2 else None


def part_rank(name):
    _, folder, *rest = name.split("/")
    return PARTS[folder].index(rest[0]) if folder in PARTS and len(rest) > 1 else -1


def reached_from(header, includers):
    """Every file that includes `header`, directly or through others."""
    reached, pending = set(), [header]
    while pending:
        fresh = includers.get(pending.pop(), set()) - reached
        reached |= fresh
        pending += fresh
    return reached


def faults_of(path, includers):
    folder = folder_of(path)
    relative = path.relative_to(ROOT).as_posix()
    program = next((p for p in NOT_IN_PROGRAM if relative.startswith(p + "/")), None)
    torch_allowed = folder in TORCH_FOLDERS or relative.startswith(("apps/worker/", "examples/", "tests/cuda/", "tests/passes/", "tests/test_device/", "bench/"))
    for number, name in includes(path):
        where = f"{relative}:{number}: "
        target = name.split("/")[1] if name.startswith("teson/") and name.count("/") >= 2 else None
        owner, is_internal, _ = name.partition("/internal/")
        if target and target not in ORDER:
            yield where + f"'{name}': no folder of the architecture"
        elif target and folder and ORDER.index(target) > ORDER.index(folder):
            yield where + f"{folder}/ may not include {target}/, which stands below it"
        elif target and target == folder and part_rank(name) > part_rank(relative):
            yield where + f"'{name}' is in a later part of {folder}/"
        elif target and is_internal and not relative.startswith(owner + "/") and target not in LOOKS_INTO.get(folder, ()):
            yield where + f"'{name}' is for {owner}/ alone"
        elif target and program and target in NOT_IN_PROGRAM[program]:
            yield where + f"{program} may not use {target}/"
        if TORCH.match(name) and not torch_allowed:
            yield where + f"'{name}': libtorch belongs to {', '.join(sorted(TORCH_FOLDERS))}, apps/worker and examples"
        if name == "torch/torch.h" and not (folder == "model" and path.suffix == ".cpp" or relative.startswith("examples/")):
            yield where + "torch/torch.h takes 25 s to compile: only sources of model/ and examples may include it"
        if GRPC.search(name) and not (folder == "torchft" or relative.startswith(("apps/teson/", "tests/torchft/", "bench/bench_torchft"))):
            yield where + f"'{name}': gRPC and protobuf belong to torchft/"
        if path.suffix == ".h" and HEAVY.match(name) and not FOR_TESTS.search(path.name):
            outside = sorted(r for r in reached_from(relative, includers) if not r.startswith(f"{path.parent.relative_to(ROOT)}/"))
            if outside:
                yield where + f"'{name}' is heavy and reaches {outside[0]}: include it in sources and private headers only"


def python_imports(path, package, modules):
    """Those of `modules` that a file imports, also in functions, under TYPE_CHECKING and through importlib."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in modules)
        elif isinstance(node, ast.ImportFrom):
            above = package[: len(package) + 1 - node.level] if node.level else ()
            source = ".".join(filter(None, (*above, node.module)))
            for alias in node.names:
                yield from [m for m in (f"{source}.{alias.name}", source) if m in modules][:1]
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "__import__")):
            yield from (each.value for each in ast.walk(node) if isinstance(each, ast.Constant) and each.value in modules)


def python_cycles(top):
    files = [path.relative_to(top) for path in sorted(top.glob("teson/**/*.py"))]
    modules = {".".join(f.with_suffix("").parts).removesuffix(".__init__"): f for f in files}
    graph = {name: python_imports(top / f, f.parent.parts, modules) for name, f in modules.items()}
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        yield "python/: an import cycle: " + " imports ".join(reversed(error.args[1]))


def main():
    files = [path for top in ("teson", "apps", "bench", "examples", "tests") for path in sorted((ROOT / top).rglob("*"))
             if path.suffix in (".h", ".cpp")]
    includers = {}
    for path in files:
        for _, name in includes(path):
            includers.setdefault(name, set()).add(path.relative_to(ROOT).as_posix())
    faults = [fault for path in files for fault in faults_of(path, includers)]
    for folder in sorted(p.name for p in (ROOT / "teson").iterdir() if p.is_dir()):
        if folder not in ORDER:
            faults.append(f"teson/{folder}/: not in the architecture's list of folders")
    faults += python_cycles(ROOT / "python")
    print("\n".join(faults) or f"{len(files)} files include only what they may")
    sys.exit(1 if faults else 0)


if __name__ == "__main__":
    main()

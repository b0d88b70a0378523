"""A restarted rank gets its own compiled graphs, and no other's. The reference is real torchrun."""

import shutil

import pytest
from torchrunning import MATCHES, SCRIPTS, TWO, expect, start, torchrun, weights

pytestmark = pytest.mark.soak

COMPILED = SCRIPTS / "compiled.py"


def test_each_rank_keeps_its_own_graphs_through_restarts(case):
    (hold := case.folder / "hold").touch()
    (case.folder / "tmp").mkdir()
    variables = {"TMPDIR": case.folder / "tmp", "TORCHINDUCTOR_COMPILE_THREADS": 1}
    plain = torchrun(case, *TWO, COMPILED, "plain", CACHES="ab", **variables)
    assert plain.count("graphs compiled: 1") == 2

    def finish(name, *texts, **more):
        run = start(case, *TWO, COMPILED, name, name=name, HOLD=hold, **more, **variables)
        text = expect(run, 0, *texts).text()
        assert weights(text) == weights(plain) and "differs" not in text, text
        assert text.count("graphs compiled: 0") == 2 and "in full" not in text, text
        assert not list(case.folder.glob(f"{name}/compiled*"))

    finish("warm", CACHES="ab")
    assert not list(case.folder.glob("cache-?/fxgraph-*")), "a first start is as under torchrun"

    # After the first kill, rank 1 is on a spare. After the second, it shares rank 0's cache.
    finish("killed", f"from step 4 ({MATCHES}", CACHES="ab ac aa", FAULTS="kill:8 kill:9")

    shutil.copy(case.folder / "killed-0.pt", case.folder / "trapped-0.pt")
    shutil.copy(case.folder / "killed-1.pt", case.folder / "trapped-1.pt")
    trapped = torchrun(case, *TWO, COMPILED, "trapped", CACHES="aa", **variables)
    assert weights(trapped) != weights(plain), "this torch no longer confuses the ranks' graphs"

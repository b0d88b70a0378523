"""`teson run`'s --env, -m, --interface and --container, and the progress bars of procs."""

import shutil
import subprocess
import sys
import sysconfig
import textwrap

import pytest
from actor_programs import finish, script, start
from harness import TESON, wait_until
from namespaces import Cluster

pytestmark = pytest.mark.slow

# The image has its own path to Tesón, and its own library.
CONTAINER = """#!/bin/sh
export PATH={folder}/image/bin:/usr/bin:/bin TESON_PYTHON={python} IN_IMAGE=yes
export TESON_PACKAGE_PARENT={folder}/image/python
exec "$@"
"""


def on_login(cluster, **variables):
    return {"prefix": cluster.on("login"), "env": {"TESON_SSH": str(cluster.ssh), **variables}}


def make_container(case, python=sys.executable):
    image = case.folder / "image"
    (image / "bin").mkdir(parents=True)
    (image / "python").mkdir()
    shutil.copy(TESON, image / "bin")
    (image / "python/teson").symlink_to(TESON.resolve().parents[1] / "python/teson")
    (image / "python/only_in_image.py").touch()
    container = case.folder / "container"
    container.write_text(CONTAINER.format(folder=case.folder, python=python))
    container.chmod(0o755)
    return f"--container={container}"


def test_a_module_runs_with_relative_imports(case):
    package = case.folder / "app"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "settings.py").write_text("FACTOR = 3")
    main = """
        import sys
        from teson.actor import Actor, endpoint, this_host
        from .settings import FACTOR

        class Worker(Actor):
            @endpoint
            def scale(self):
                return FACTOR * int(sys.argv[2])

        if __name__ == "__main__":
            print(this_host().spawn_procs().spawn("worker", Worker).scale.call_one().get())
    """
    (package / "main.py").write_text(textwrap.dedent(main))
    assert finish(case, start(case, "-m", "app.main", "--env", "5")) == "15\n"


def test_variables_and_the_interface_reach_procs_on_other_hosts(case):
    body = """
        names = "GIVEN", "PASSED", "OVERRIDDEN", "NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"
        read = lambda: [os.environ.get(name) for name in names]
        probe = cluster_hosts().spawn_procs(env={"OVERRIDDEN": "new"}).spawn("probe", Brief)
        print(os.environ["GIVEN"], probe.run.call_one(read).get())
    """
    options = "--env=GIVEN=a b", "--env=PASSED", "--env=OVERRIDDEN=old", "--interface=line"
    with Cluster(1, case.folder) as cluster:
        how = on_login(cluster, PASSED="token", GLOO_SOCKET_IFNAME="mine")
        text = finish(case, start(case, "--hosts=n1", *options, script(case, body), **how))
    assert "a b ['a b', 'token', 'new', '=line', 'mine']" in text, text


@pytest.mark.parametrize(
    ("option", "error"),
    [
        ("--interface=nowhere0", "'nowhere0' has no address on this host"),
        ("--env=NOT_SET_ANYWHERE", "is not set here"),
        ("--container=apptainer exec a.sif", "--container applies to the agents"),
    ],
    ids=["interface", "env", "container"],
)
def test_a_wrong_option_is_refused_before_the_program_starts(case, option, error):
    text = finish(case, start(case, option, script(case, "print('started')")), 2)
    assert error in text and "started" not in text, text


def test_procs_in_a_container_use_the_images_installation(case):
    body = """
        def look():
            import monarch, only_in_image, teson
            return os.environ["IN_IMAGE"], *("/image/" in m.__file__ for m in (teson, monarch))

        probe = cluster_hosts().spawn_procs().spawn("probe", Probe)
        child = probe.spawn_child.call_one().get()
        outside = this_host().spawn_procs().spawn("outside", Probe)
        print([each.run.call_one(look).get() for each in (probe, child)])
        print("outside:", "IN_IMAGE" not in outside.variables.call_one().get())
    """
    words = "--monarch", "--hosts=n1", "--interface=line", make_container(case), script(case, body)
    with Cluster(1, case.folder) as cluster:
        text = finish(case, start(case, *words, **on_login(cluster)))
    assert f"{[('yes', True, True)] * 2}" in text and "outside: True" in text, text


def test_an_image_with_another_python_is_refused(case):
    words = "--hosts=n1", "--interface=line", make_container(case)
    body = """
        import sysconfig
        sysconfig.get_python_version = lambda: "3.0"
        cluster_hosts().spawn_procs().spawn("probe", Probe).echo.call().get()
    """
    with Cluster(1, case.folder) as cluster:
        text = finish(case, start(case, *words, script(case, body), **on_login(cluster)), 1)
    assert f"the image has Python {sysconfig.get_python_version()}, but" in text, text


def test_pods_get_the_options(case):
    words = [TESON, "run", "--on=kubernetes", "--image=mine", "--nodes=2", "--print", "--monarch"]
    words += ["--env=MODE=fast", "--interface=eth1", "-m", "apps.grpo", "--steps=3"]
    manifests = subprocess.check_output(words, cwd=case.folder, text=True)
    (command,) = (line for line in manifests.splitlines() if "exec teson run" in line)
    assert " -m --monarch --interface='eth1' " in command, command
    assert command.endswith(" 'apps.grpo' '--steps=3'") and "env.MODE" in manifests, manifests


def test_a_progress_bar_is_shown_as_it_is_drawn(case):
    body = """
        bar, other = (this_host().spawn_procs(name=name).spawn(name, Brief) for name in "ab")
        steps = [(bar, "\\r 10%"), (bar, "\\r9"), (other, "hello\\r\\n")]
        steps += [(bar, "\\r100%"), (bar, "\\n")]
        for number, (probe, text) in enumerate(steps):
            probe.run.call_one(os.write, 2, text.encode()).get()
            while not os.path.exists(f"seen-{number}"):
                time.sleep(0.01)
    """
    run, expected = start(case, script(case, body)), b""
    shown = b"[a 0]  10%", b"\r[a 0] 9   ", b"\n[b 0] hello\n", b"[a 0] 100%", b"\r[a 0] 100%\n"
    output = case.folder / "output-0.txt"
    for number, part in enumerate(shown):
        expected += part
        wait_until(lambda seen=expected: output.read_bytes() == seen, 60, output.read_bytes)
        (case.folder / f"seen-{number}").touch()
    finish(case, run)

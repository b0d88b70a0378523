"""`import monarch` under `teson run --monarch`, and the names that Monarch's programs use."""

import os
import subprocess
import sys
import textwrap

import pytest
from actor_programs import finish, start
from namespaces import Cluster

pytestmark = pytest.mark.slow

LIBRARY = """
    import subprocess, sys
    from monarch.actor import Actor, endpoint

    class Scorer(Actor):
        @endpoint
        def score(self, text):
            code = "import monarch.actor; print(monarch.actor.__name__)"
            child = subprocess.check_output([sys.executable, "-c", code], text=True)
            return len(text), child.strip()
"""
PROGRAM = """
    import monarch.actor
    from scorer import Scorer

    if __name__ == "__main__":
        scorers = monarch.actor.cluster_hosts().spawn_procs().spawn("scorers", Scorer)
        print(scorers.score.call("abc").get().values())
"""
SCORE = (3, "teson.actor")


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(textwrap.dedent(text))
    return path


def install_libraries(case):
    """Returns a PYTHONPATH with a library, and with a package that stands for the real Monarch."""
    write(case.folder / "installed/scorer.py", LIBRARY)
    write(case.folder / "installed/monarch/__init__.py", "raise SystemExit('the real Monarch')")
    return {"PYTHONPATH": str(case.folder / "installed")}


def run(case, text, status=0, options=()):
    program = write(case.folder / "program.py", text)
    return finish(case, start(case, "--monarch", *options, program), status)


def test_only_the_flag_shadows_an_installed_monarch(case):
    env, program = install_libraries(case), write(case.folder / "program.py", PROGRAM)
    assert finish(case, start(case, program, env=env), 1) == "the real Monarch\n"
    assert finish(case, start(case, "--monarch", program, env=env)) == f"{[SCORE]}\n"


def test_a_notebook_gets_the_alias_from_one_variable(case):
    folders = install_libraries(case)["PYTHONPATH"], os.environ.get("PYTHONPATH", "")
    package_parent = os.path.dirname(os.path.dirname(pytest.importorskip("teson").__file__))
    env = {**os.environ, "PYTHONPATH": os.pathsep.join([*folders, package_parent])}
    command = 'PYTHONPATH=$("$0" -m teson.monarch) "$0" -c "$1"'
    words = ["sh", "-c", command, sys.executable, textwrap.dedent(PROGRAM)]
    assert subprocess.check_output(words, cwd=case.folder, env=env, text=True) == f"{[SCORE]}\n"


def test_the_alias_reaches_hosts_that_get_no_variables(case):
    env, program = install_libraries(case), write(case.folder / "program.py", PROGRAM)
    with Cluster(2, case.folder) as cluster:
        # Like the agent of another pod, these have none of the program's PYTHONPATH.
        ssh = f'#!/bin/sh\nexec {cluster.ssh} "$1" "$(echo "$2" | sed s/PYTHONPATH/UNUSED/)"\n'
        write(case.folder / "bare_ssh", ssh).chmod(0o755)
        env["TESON_SSH"] = str(case.folder / "bare_ssh")
        words = "--monarch", "--hosts=n1,n2", "--interface=line", program
        text = finish(case, start(case, *words, prefix=cluster.on("login"), env=env))
    assert f"{[SCORE, SCORE]}\n" in text, text


def test_every_aliased_module_can_be_imported(case):
    program = """
        import importlib
        import monarch, teson.actor, teson.job, teson.rdma, teson.spmd
        from teson.monarch import aliases

        for name in aliases._VIEWS:
            importlib.import_module(name)
        from monarch._rust_bindings.monarch_hyperactor.supervision import SupervisionError
        from monarch._src.actor import actor_mesh
        from monarch.actor.concurrent import concurrent_endpoint
        from monarch.rdma import *
        from monarch.tools.network import AddrType, get_ipaddr, get_sockaddr
        from monarch.utils import setup_env_for_distributed

        assert monarch.actor is teson.actor and SupervisionError is teson.actor.SupervisionError
        assert RDMABuffer is teson.rdma.RDMABuffer and actor_mesh.ActorMesh[int]
        assert setup_env_for_distributed is teson.spmd.setup_torch_elastic_env_async
        print(get_ipaddr("127.0.0.1", 1, AddrType.IPv4), get_sockaddr("127.0.0.1", 80))
    """
    assert run(case, program) == "127.0.0.1 127.0.0.1:80\n"


def test_what_has_no_alias_names_its_alternative(case):
    program = """
        for line in ("from monarch import fetch_shard", "import monarch.mesh_controller",
                     "from monarch._src.spmd.host_mesh import host_mesh_from_store"):
            try:
                exec(line)
            except ImportError as error:
                print(error)
    """
    name, module, private = run(case, program).splitlines()
    assert "no tensor engine" in name and "no tensor engine" in module, (name, module)
    assert "does not provide Monarch's module monarch._src.spmd.host_mesh" in private


def test_configuration_and_telemetry_are_ignored_with_one_notice_each(case):
    program = """
        import logging
        import monarch
        from monarch._src.actor.telemetry import TracingForwarder
        from monarch.actor import Actor, enable_transport, endpoint, span, this_host, traced

        enable_transport("tcp")
        monarch.configure(tail_log_lines=10)
        logging.getLogger().addHandler(TracingForwarder())

        class Doubler(Actor):
            @endpoint
            @traced(name="double")
            def double(self, value):
                with span("inner"):
                    return 2 * value

        if __name__ == "__main__":
            with monarch.configured(tail_log_lines=5) as settings:
                assert settings["tail_log_lines"] == 5
            assert monarch.get_global_config()["tail_log_lines"] == 10
            print(this_host().spawn_procs().spawn("doubler", Doubler).double.call_one(4).get())
    """
    configuration, telemetry, result = run(case, program).splitlines()
    assert "configuration is ignored" in configuration and "telemetry is ignored" in telemetry
    assert result == "8"


def test_a_request_for_tls_is_not_ignored(case):
    program = "import monarch.actor; monarch.actor.enable_transport('tls')"
    assert "teson run --encrypt" in run(case, program, 1)
    run(case, program, options=["--encrypt"])


def test_actors_know_their_ids_and_can_abort(case):
    program = """
        import queue
        import monarch.actor
        from monarch.actor import Actor, Extent, context, endpoint, this_host
        from monarch.actor import InvalidReferenceReason, UndeliverableMessageEnvelope

        class Generator(Actor):
            @endpoint
            def id(self):
                return context().actor_instance.actor_id

            @endpoint
            def give_up(self):
                context().actor_instance.abort("no GPU")

        failures = queue.SimpleQueue()
        monarch.actor.unhandled_fault_hook = failures.put
        procs = this_host().spawn_procs({"gpus": 2})
        generators = procs.spawn("generator", Generator)
        assert generators._proc_mesh == procs and procs.extent == Extent(["gpus"], [2])
        ids = generators.id.call().get()
        assert ids.get(0).actor_name == "generator" and str(ids.get(0)) != str(ids.get(1))
        generators.slice(gpus=1).give_up.call_one().get()
        print(failures.get())
        print(type(generators.id.call().exception()).__name__)
    """
    text = run(case, program)
    assert "rank 1 of 'generator' failed: aborted: no GPU" in text, text
    assert text.endswith("SupervisionError\n"), text

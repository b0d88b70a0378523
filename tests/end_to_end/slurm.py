"""A real SLURM of several nodes in one machine, inside namespaces of its own: whatever it starts ends with it."""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import socket
import stat
import subprocess

from harness import Skip, wait_until

PROGRAMS = ("slurmctld", "slurmd", "munged", "sbatch", "unshare", "nsenter", "ip")
CONFIGURATION = """
ClusterName=teson
SlurmctldHost={host}({controller})
SlurmctldPort=16817
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket={dir}/munge.socket,cred_expire=5
ProctrackType=proctrack/linuxproc
TaskPlugin=task/affinity
{gpu_settings}
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SwitchType=switch/none
MpiDefault=none
ReturnToService=1
JobRequeue=1
KillWait=10
SlurmdTimeout={node_timeout}
MessageTimeout=5
SchedulerParameters=sched_interval=1,bf_interval=1,sched_min_interval=0
SlurmdParameters=config_overrides
StateSaveLocation={dir}/state
SlurmdSpoolDir={dir}/spool/%n
SlurmctldPidFile={dir}/slurmctld.pid
SlurmdPidFile={dir}/%n.pid
SlurmctldLogFile={dir}/slurmctld.log
SlurmdLogFile={dir}/%n.log
MailProg=/bin/true
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n[1-{nodes}] NodeHostname={host} NodeAddr={addresses} Port=[17001-{last_port}] CPUs=2 RealMemory=2000 {gres}
PartitionName=main Nodes=n[1-{nodes}] Default=YES MaxTime=INFINITE State=UP PriorityTier=1 GraceTime=60
PartitionName=urgent Nodes=n[1-{nodes}] MaxTime=INFINITE State=UP PriorityTier=2
"""
# As with ConstrainDevices=yes, which needs cgroups: a task sees only the GPUs of its step.
TASK_PROLOG = """#!/bin/sh
echo export TESON_TEST_DEVICE_COUNT=$(echo "$CUDA_VISIBLE_DEVICES" | tr , '\\n' | grep -c '^[0-9]')
"""
# GPUs are claimed by names within a network namespace, so nodes with GPUs need their own.
NODE_NETWORK = """ip netns add $0 && ip link add $0 type veth peer name eth0 netns $0 && ip link set $0 master switch up &&
ip -n $0 address add $1/24 dev eth0 && ip -n $0 link set eth0 up && ip -n $0 link set lo up && ip -n $0 route add default via 10.78.0.254"""


def children_of(pid):
    return [int(child) for child in pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def parent_of(pid):
    return int(re.search(r"PPid:\s+(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())[1])


def count_ancestors(pid):
    try:
        return 1 + count_ancestors(parent_of(pid))
    except OSError:
        return 0


class Slurm:
    """In the folder `apart`, if there is one, each node has a disk of its own. Each has `gpus` GPUs in gres.conf."""

    def __init__(self, nodes, folder, apart=None, gpus=0):
        self.gpus = gpus
        self.nodes = [f"n{number + 1}" for number in range(nodes)]
        self.folder = folder / "slurm"
        self.apart = apart
        self.outer = None

    def __enter__(self):
        missing = [name for name in PROGRAMS if not shutil.which(name)]
        if missing:
            raise Skip(f"no SLURM here: {', '.join(missing)} missing (Debian: slurmctld slurmd slurm-client slurm-wlm-basic-plugins munge)")
        if os.geteuid() != 0:
            raise Skip("a SLURM of one's own needs root")
        for name in ("state", "spool"):
            (self.folder / name).mkdir(parents=True)
        if self.apart:
            self.apart.mkdir()
        settings = {"gpu_settings": "", "gres": "", "addresses": "127.0.0.1", "controller": "127.0.0.1"}
        if self.gpus:
            settings = self.declare_gpus()
        # Newer releases take living nodes for down if the timeout is that short.
        is_old = " 22." in subprocess.run(["slurmd", "-V"], capture_output=True, text=True, check=False).stdout
        (self.folder / "slurm.conf").write_text(CONFIGURATION.format(
            **settings, node_timeout=2 if is_old else 30,
            host=socket.gethostname(), dir=self.folder, nodes=len(self.nodes), last_port=17000 + len(self.nodes)))
        (self.folder / "munge.key").write_bytes(os.urandom(128))
        (self.folder / "munge.key").chmod(0o600)
        self.outer = subprocess.Popen(["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sleep", "infinity"])
        try:
            wait_until(self.find_inner, 5, lambda: "no process in the namespaces")
            # Names are looked up only where there is more than a loopback address; and there must be a way out.
            self.run("sh", "-c", "ip link set lo up && ip link add v0 type veth peer name v1 && ip address add 10.77.0.1/24 dev v0"
                     " && ip link set v0 up && ip link set v1 up && ip route add default via 10.77.0.2")
            # No name server can be reached from here, and newer daemons would wait for one as they start.
            self.run("sh", "-c", "[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf")
            if self.gpus:
                self.run("sh", "-c", "mkdir -p /run/netns && mount -t tmpfs none /run/netns && ip link add switch type bridge"
                         " && ip address add 10.78.0.254/24 dev switch && ip link set switch up")
                for name in self.nodes:
                    self.run("sh", "-c", NODE_NETWORK, name, f"10.78.0.{name[1:]}")
        except (AssertionError, subprocess.CalledProcessError) as error:
            self.__exit__()
            raise Skip(f"no namespaces here: {error}") from None
        try:
            self.run("munged", "--force", f"--key-file={self.folder}/munge.key", f"--socket={self.folder}/munge.socket",
                     f"--pid-file={self.folder}/munged.pid", f"--log-file={self.folder}/munged.log", f"--seed-file={self.folder}/munged.seed")
            self.run("slurmctld", "-c")
            for name in self.nodes:
                self.start_node(name)
            wait_until(lambda: self.run("sinfo", "-h", "-t", "idle", "-o", "%D") == str(len(self.nodes)), 20, lambda: self.run("sinfo", "-N"))
        except (AssertionError, subprocess.CalledProcessError) as error:
            self.__exit__()
            raise Skip(f"SLURM does not start here: {error} {getattr(error, 'stderr', '')}") from None
        return self

    def declare_gpus(self):
        for number in range(self.gpus):
            os.mknod(self.folder / f"gpu{number}", stat.S_IFCHR | 0o600, os.makedev(1, 3))
        (self.folder / "gres.conf").write_text("".join(f"Name=gpu File={self.folder}/gpu{number}\n" for number in range(self.gpus)))
        (self.folder / "prolog").write_text(TASK_PROLOG)
        (self.folder / "prolog").chmod(0o755)
        return {"gpu_settings": f"GresTypes=gpu\nTaskProlog={self.folder}/prolog", "gres": f"Gres=gpu:{self.gpus}",
                "addresses": f"10.78.0.[1-{len(self.nodes)}]", "controller": "10.78.0.254"}

    def __exit__(self, *_):
        if self.outer:
            self.outer.kill()
            self.outer.wait()

    def find_inner(self):
        children = children_of(self.outer.pid)
        self.prefix = ["nsenter", f"--target={children[0]}", "--mount", "--net", "--pid"] if children else None
        return bool(children)

    def environment(self):
        return {"SLURM_CONF": f"{self.folder}/slurm.conf"}

    def wrap(self, name, script):
        """An environment in which the site's script, which finds the real one in $real, stands in for a command."""
        program = self.folder / "site" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!/bin/bash\nreal={shutil.which(name)}\n{script}\n")
        program.chmod(0o755)
        return {**self.environment(), "PATH": f"{program.parent}:{os.environ['PATH']}"}

    def run(self, *words):
        """What a command prints that runs there."""
        return subprocess.run([*self.prefix, *words], check=True, capture_output=True, text=True, stdin=subprocess.DEVNULL,
                              env={**os.environ, **self.environment()}).stdout.strip()

    def start_node(self, name):
        disk = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(self.apart)] if self.apart else []
        network = ["nsenter", f"--net=/run/netns/{name}"] if self.gpus else []
        self.run(*network, *disk, "slurmd", "-N", name)

    def on_disk_of(self, name, path):
        """The same path as that node sees it."""
        for entry in pathlib.Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                words = (entry / "cmdline").read_bytes().decode(errors="replace").split("\0")
                variables = (entry / "environ").read_bytes().decode(errors="replace").split("\0")
                if words[-3:-1] == ["-N", name] and f"SLURM_CONF={self.folder}/slurm.conf" in variables:
                    return entry / "root" / path.relative_to("/")
        raise AssertionError(f"node {name} does not run")

    def processes(self, name, *command):
        """Those on that node whose command begins with these words, the first without its folder."""
        found = []
        for entry in pathlib.Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                variables = (entry / "environ").read_bytes().decode(errors="replace").split("\0")
                if f"SLURM_CONF={self.folder}/slurm.conf" in variables and f"SLURMD_NODENAME={name}" in variables:
                    words = (entry / "cmdline").read_bytes().decode(errors="replace").split("\0")
                    if (os.path.basename(words[0]), *words[1:len(command)]) == command:
                        found.append(int(entry.name))
        return found

    def trains(self, name):
        """The workers that run there; none on a node that stands by."""
        return self.processes(name, "teson-worker", "rank")

    def kill_node(self, name):
        """Its daemon and all that it has started, as when its power fails."""
        victims = set()
        for entry in pathlib.Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                variables = (entry / "environ").read_bytes().decode(errors="replace").split("\0")
                if f"SLURM_CONF={self.folder}/slurm.conf" not in variables:
                    continue
                words = (entry / "cmdline").read_bytes().decode(errors="replace").split("\0")
                if words[-3:-1] == ["-N", name]:
                    victims.add(int(entry.name))
                elif f"SLURMD_NODENAME={name}" in variables:
                    victims |= {int(entry.name), parent_of(entry.name)}
        # None may see another die. Children go first: the kernel wakes a stopped process group that is orphaned.
        children_first = sorted(victims, key=count_ancestors, reverse=True)
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in children_first:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

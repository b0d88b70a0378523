"""A Kubernetes cluster in one machine: the real API server with its controllers and scheduler, and nodes that are network namespaces, on which
kubelet.py runs pods as processes, or as containers of an image (images.py)."""

import json
import os
import pathlib
import shutil
import subprocess
import sys

import images
from harness import LENIENT, SOURCE, TESON, TINY, Run, Skip, wait_until
from kubelet import ipv6_of
from namespaces import Cluster, ip

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
ADDRESS = "10.97.54.1"
SERVER = f"{ADDRESS}:6443"
CONFIGURATION = """apiVersion: v1
kind: Config
clusters:
- name: test
  cluster: {{server: "https://{server}", certificate-authority: {folder}/certificates/apiserver.crt}}
users:
- name: admin
  user: {{token: {token}}}
contexts:
- name: test
  context: {{cluster: test, user: admin}}
current-context: test
"""

# A folder that all nodes share: kubelet.py knows where.
CLAIM = """apiVersion: v1
kind: PersistentVolume
metadata: {name: shared}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteMany], storageClassName: none, hostPath: {path: /}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec: {resources: {requests: {storage: 1Gi}}, accessModes: [ReadWriteMany], storageClassName: none, volumeName: shared}
"""


def find_programs():
    """The folder that holds them: that of KUBE_ASSETS, one on PATH, or what tools/kubernetes has brought."""
    on_path = shutil.which("kube-apiserver")
    for folder in (os.environ.get("KUBE_ASSETS"), on_path and pathlib.Path(on_path).parent, SOURCE / "build/kubernetes/bin"):
        if folder and all((pathlib.Path(folder) / name).exists() for name in PROGRAMS):
            return pathlib.Path(folder)
    raise Skip(f"no Kubernetes here: {', '.join(PROGRAMS)} (tools/kubernetes brings them, or name their folder in KUBE_ASSETS)")


class Kubernetes(Cluster):
    def __init__(self, nodes, folder, is_dual_stack=False, image=None):
        super().__init__(nodes, folder)
        self.is_dual_stack = is_dual_stack
        self.image = image
        self.label = f"teson-test={folder}"
        self.folder = folder / "kubernetes"
        self.programs = find_programs()
        self.daemons = []

    def environment(self):
        return {"KUBECONFIG": str(self.folder / "kubeconfig"), "PATH": f"{TESON.resolve().parent}:{self.programs}:{os.environ['PATH']}"}

    def start(self, name, space, *words):
        with (self.folder / f"{name}.log").open("a") as log:
            self.daemons.append(subprocess.Popen(["ip", "netns", "exec", space, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                                 env={**os.environ, **self.environment()}))

    def start_api_server(self):
        token = os.urandom(16).hex()
        (self.folder / "token").write_text(token)
        users_token = os.urandom(16).hex()
        (self.folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n{users_token},user,2\n")
        (self.folder / "user").write_text(CONFIGURATION.format(server=SERVER, folder=self.folder, token=users_token))
        (self.folder / "kubeconfig").write_text(CONFIGURATION.format(server=SERVER, folder=self.folder, token=token))
        key = self.folder / "accounts.key"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        self.start("etcd", self.near, "etcd", f"--data-dir={self.folder}/etcd", "--listen-client-urls=http://127.0.0.1:2379",
                   "--advertise-client-urls=http://127.0.0.1:2379", "--listen-peer-urls=http://127.0.0.1:2380")
        self.start("api-server", self.near, "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--bind-address={ADDRESS}",
                   f"--advertise-address={ADDRESS}", "--secure-port=6443", f"--cert-dir={self.folder}/certificates",
                   f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
                   "--service-account-issuer=https://kubernetes.default.svc",
                   "--service-cluster-ip-range=10.96.0.0/16" + (",fd96::/112" if self.is_dual_stack else ""),
                   "--authorization-mode=RBAC", f"--token-auth-file={self.folder}/tokens.csv",
                   # Minutes, on a real cluster.
                   "--default-unreachable-toleration-seconds=2", "--default-not-ready-toleration-seconds=2")
        wait_until(lambda: self.kubectl("get", "--raw=/readyz", check=False) == "ok", 60, lambda: "the API server does not start")
        configuration = f"--kubeconfig={self.folder}/kubeconfig"
        self.start("controllers", self.near, "kube-controller-manager", configuration, "--leader-elect=false",
                   f"--service-account-private-key-file={key}", f"--root-ca-file={self.folder}/certificates/apiserver.crt",
                   "--node-monitor-grace-period=4s", "--node-monitor-period=1s", "--pvclaimbinder-sync-period=1s")
        self.start("scheduler", self.near, "kube-scheduler", configuration, "--leader-elect=false")

    def start_node(self, name):
        address = f"10.97.54.{self.hosts.index(name) + 2}"
        if self.is_dual_stack:
            (self.folder / "dual-stack").touch()
            device = ip("-n", self.prefix + name, "-brief", "address", "show", "to", address).split()[0].partition("@")[0]
            try:
                ip("-n", self.prefix + name, "address", "add", f"{ipv6_of(address)}/64", "dev", device, "nodad")
            except OSError as error:
                raise Skip(f"no IPv6 here: {error}") from None
        self.start(f"kubelet-{name}", self.prefix + name, sys.executable, str(pathlib.Path(__file__).with_name("kubelet.py")), name, address, SERVER,
                   str(self.folder))

    def __enter__(self):
        super().__enter__()
        try:
            self.folder.mkdir()
            if self.image:
                # `ip netns exec` hides the cgroups, so podman returns to this process's mounts.
                podman = ["nsenter", f"--mount=/proc/{os.getpid()}/ns/mnt", *images.RUN, f"--label={self.label}"]
                (self.folder / "podman").write_text(json.dumps(podman))
            self.start_api_server()
            for name in self.hosts:
                self.start_node(name)
            self.kubectl("create", "--filename=-", text=CLAIM)
            wait_until(lambda: self.kubectl("get", "nodes", "--no-headers").count(" Ready ") == len(self.hosts), 30, lambda: self.kubectl("get", "nodes"))
            # Pods need an account, which comes a moment later.
            wait_until(lambda: self.kubectl("get", "serviceaccount", "default", "--ignore-not-found"), 30, lambda: "no account")
            self.kubectl("wait", "--for=jsonpath={.status.phase}=Bound", "persistentvolumeclaim/shared")
            self.kubectl("create", "rolebinding", "user", "--clusterrole=admin", "--user=user")
            wait_until(lambda: self.kubectl("auth", "can-i", "create", "jobs", "--as=user", check=False) == "yes", 30, lambda: "no rights")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for name in self.hosts:
            self.kill(name)
        for daemon in self.daemons:
            daemon.kill()
            daemon.wait()
        if self.image:
            images.remove_containers(self.label)
        super().__exit__()

    def kubectl(self, *words, check=True, text=None):
        """What it prints, on the machine `login`."""
        done = subprocess.run([*self.on_near(), "kubectl", *words], check=False, capture_output=True, text=True, input=text,
                              env={**os.environ, **self.environment()})
        assert done.returncode == 0 or not check, f"kubectl {' '.join(words)}: {done.stderr}"
        return done.stdout.strip()

    def add_gpus(self, node, *taints):
        """One GPU, and the taint that keeps other pods away."""
        patch = json.dumps({"status": {key: {"nvidia.com/gpu": "1"} for key in ("capacity", "allocatable")}})
        self.kubectl("patch", "node", node, "--subresource=status", "--type=merge", f"--patch={patch}")
        self.kubectl("taint", "node", node, "nvidia.com/gpu=present:NoSchedule", *taints)

    def train(self, case, name, *arguments, sets=()):
        """`teson train` on the login machine, by a user who is only the namespace's admin. The run's folder lies in the claim `shared`."""
        output = case.folder / f"{name}-{len(case.runs)}.txt"
        sets = [f"--set={value}" for value in ("train.evaluate_batches=0", f"run.name={name}", *LENIENT, *sets)]
        with output.open("w") as out:
            # A node has one processor: a pod for each.
            limits = "cpu=1,memory=2Gi" if self.image else "cpu=1"
            words = ["--on", "kubernetes", "--image", self.image or "none", "--claim", "shared", "--limits", limits, *sets, *arguments]
            process = subprocess.Popen([*self.on_near(), TESON.resolve(), "train", TINY, *words], stdin=subprocess.DEVNULL, stdout=out, stderr=out,
                                       env={**os.environ, **self.environment(), "KUBECONFIG": str(self.folder / "user")})
        run = Run(process, self.folder / "claims/shared/runs" / name, output)
        case.runs.append(run)
        return run

    def pods(self, run, number):
        """All lives of this pod of the run, as the API server has them."""
        labels = f"batch.kubernetes.io/job-name={run},batch.kubernetes.io/job-completion-index={number}"
        return json.loads(self.kubectl("get", "pods", f"--selector={labels}", "--sort-by=.metadata.creationTimestamp", "--output=json"))["items"]

    def logs(self):
        """The ends of all pods' logs."""
        return "\n".join(f"{path.parent.name}/{path.name}:\n{path.read_text(errors='replace')[-2000:]}" for path in sorted(self.folder.glob("n*/pods/*/log-*")))

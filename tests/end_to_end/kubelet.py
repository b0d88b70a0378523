"""Takes the place of the kubelet on one node: pods are processes here, with a host name, a root folder and volumes of their own.

    kubelet.py NODE ADDRESS API_SERVER FOLDER

It runs in the network of its node, whose address all pods there share. FOLDER holds the API server's certificate, its token, and what pods
write: claims/NAME for a PersistentVolumeClaim. Each pod's /etc/hosts has exactly the names that the cluster's DNS would resolve for it.

If FOLDER has a file `podman`, with the command that starts a container, then pods are real containers of their images.
"""

import base64
import contextlib
import datetime
import functools
import http.client
import http.server
import json
import os
import pathlib
import re
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
import urllib.parse

LOOK_SECONDS = 0.2
LEASE_SECONDS = 1
PORT = 10250
MERGE = "application/merge-patch+json"
# In a mount namespace: a root folder with all that the machine has, but /run and /proc; then volumes, then the command.
ENTER = r"""
set -e
hostname "$1"; folder=$2; volumes=$3; shift 3
root=/mnt
mount -t tmpfs none $root
for entry in /*; do
  case $entry in /mnt | /run | /proc) continue ;; esac
  if [ -L $entry ]; then cp -P $entry $root$entry; elif [ -d $entry ]; then mkdir $root$entry; mount --rbind $entry $root$entry; fi
done
mkdir $root/run $root/proc
mount -t proc none $root/proc
mount --bind "$folder/hosts" $root/etc/hosts
[ ! -e /etc/nsswitch.conf ] || mount --bind "$folder/nsswitch.conf" $root/etc/nsswitch.conf
for volume in $volumes; do mkdir -p "$root${volume#*=}"; mount --bind "${volume%%=*}" "$root${volume#*=}"; done
exec chroot $root sh -c 'cd "$0" && exec "$@"' "$@"
"""


def now():
    return datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def ipv6_of(address):
    return f"2001:db8::{address.rpartition('.')[2]}"


def dns_records(pods, services, namespace):
    """The lines of /etc/hosts for the pods that DNS resolves in `namespace`, under each name that the search list completes.

    A pod has a record only through a headless Service that is named like its subdomain and selects it. Its bare hostname never has one.
    """
    headless = {(each["metadata"]["namespace"], each["metadata"]["name"]): each["spec"] for each in services if each["spec"].get("clusterIP") == "None"}
    lines = []
    for pod in pods:
        meta, spec, status = pod["metadata"], pod["spec"], pod["status"]
        service = headless.get((meta["namespace"], spec.get("subdomain")))
        if not service or "hostname" not in spec or not status.get("podIP") or status["phase"] != "Running":
            continue
        is_selected = service.get("selector") and service["selector"].items() <= meta.get("labels", {}).items()
        is_ready = "deletionTimestamp" not in meta and any(each["type"] == "Ready" and each["status"] == "True" for each in status.get("conditions", []))
        if not is_selected or not (is_ready or service.get("publishNotReadyAddresses")):
            continue
        short = f"{spec['hostname']}.{spec['subdomain']}"
        names = [f"{short}.{meta['namespace']}{domain}" for domain in (".svc.cluster.local", ".svc", "")]
        names += [short] if meta["namespace"] == namespace else []
        # A name has addresses of its Service's families only.
        addresses = [status["podIP"], *([ipv6_of(status["podIP"])] if "IPv6" in service["ipFamilies"] else [])]
        lines += [f"{address} {' '.join(names)}\n" for address in addresses]
    return "".join(lines)


class Api:
    def __init__(self, server, folder):
        self.token = (folder / "token").read_text()
        self.tls = ssl.create_default_context(cafile=folder / "certificates/apiserver.crt")
        self.server = server
        self.connection = None

    def ask(self, method, path, body=None, kind="application/json"):
        """The answer; None where the server has another opinion."""
        while True:
            try:
                if not self.connection:
                    self.connection = http.client.HTTPSConnection(self.server, context=self.tls, timeout=10)
                self.connection.request(method, path, body and json.dumps(body),
                                        {"Authorization": f"Bearer {self.token}", "Content-Type": kind, "Accept": "application/json"})
                answer = self.connection.getresponse()
                text = answer.read()
                return json.loads(text) if answer.status < 300 else None
            except (OSError, http.client.HTTPException):
                self.connection = None
                time.sleep(LOOK_SECONDS)


class Container:
    """One life of a pod's container. `before` is the previous life of a sidecar."""

    def __init__(self, kubelet, pod, spec, before=None):
        self.name = pod["metadata"]["name"]
        self.spec = spec
        self.restarts = before.restarts + 1 if before else 0
        self.last_state = before.state() if before else {}
        self.began = now()[:19] + "Z"
        self.folder = kubelet.folder / "pods" / self.name
        self.folder.mkdir(parents=True, exist_ok=True)
        self.log = self.folder / f"log-{spec['name']}"
        own = pod["spec"].get("hostname", self.name)
        if "subdomain" in pod["spec"]:
            own = f"{own}.{pod['spec']['subdomain']}.{pod['metadata']['namespace']}.svc.cluster.local {own}"
        self.own_names = f"127.0.0.1 localhost\n{kubelet.address} {own}\n"
        if kubelet.is_dual_stack:
            self.own_names += f"{ipv6_of(kubelet.address)} {own}\n"
        self.namespace = pod["metadata"]["namespace"]
        # No name reaches this machine's name server, nor a module such as myhostname.
        (self.folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        if not (self.folder / "hosts").exists():
            (self.folder / "hosts").write_text(self.own_names)
        environment = {"HOSTNAME": pod["spec"].get("hostname", self.name),
                       "KUBERNETES_SERVICE_HOST": kubelet.api.server.split(":")[0], "KUBERNETES_SERVICE_PORT": kubelet.api.server.split(":")[1]}
        if gpus := spec.get("resources", {}).get("limits", {}).get("nvidia.com/gpu"):
            # As the device plugin does. A file `dead` in the node's folder makes the GPUs vanish unnoticed.
            environment |= {"TESON_DEVICE_PLUGIN": str(pathlib.Path(shutil.which("teson")).with_name("libteson_test_device.so")),
                            "TESON_TEST_DEVICE_COUNT": "0" if (kubelet.folder / "dead").exists() else gpus,
                            "TESON_TEST_DEVICE_ALLOW_SYNC": "1", "TESON_HOST_STAGING": "1"}
        for source in spec.get("envFrom", []):
            if not source["secretRef"].get("optional"):
                environment |= {key: value.decode() for key, value in kubelet.secret(pod, source["secretRef"]["name"]).items()}
        for variable in spec.get("env", []):
            environment[variable["name"]] = self.value(kubelet, pod, variable, environment)
        with self.log.open("ab") as log:
            self.process = self.start(kubelet, pod, environment, log)
        self.kill_at = None

    def start(self, kubelet, pod, environment, log):
        spec = self.spec
        # What a link leads to: it would lead out of the new root.
        volumes = [f"{self.source(kubelet, pod, mount['name'])}={os.path.realpath(mount['mountPath'])}" for mount in spec["volumeMounts"]
                   if mount["mountPath"] != "/tmp"]  # The host's files stand for the image, and the build may lie there.
        return subprocess.Popen(
            ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "sh", "-c", ENTER, "sh", environment["HOSTNAME"], self.folder,
             " ".join(volumes), spec.get("workingDir", "/"), *spec["command"], *spec.get("args", [])],
            env={"PATH": os.environ["PATH"], "HOME": "/", **environment}, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def write_names(self, of_others):
        """Its own first, which is there at any moment."""
        with (self.folder / "hosts").open("r+") as hosts:
            hosts.write(self.own_names + of_others)
            hosts.truncate()

    @staticmethod
    def value(kubelet, pod, variable, before):
        source = variable.get("valueFrom", {})
        if "secretKeyRef" in source:
            return kubelet.secret(pod, source["secretKeyRef"]["name"])[source["secretKeyRef"]["key"]].decode()
        if "fieldRef" in source:
            path, key = re.fullmatch(r"([\w.]+)(?:\['(.+)'\])?", source["fieldRef"]["fieldPath"]).groups()
            found = functools.reduce(dict.get, path.split("."), pod)
            return found[key] if key else found
        text = variable.get("value", "")
        for name, value in before.items():
            text = text.replace(f"$({name})", value)
        return text

    def source(self, kubelet, pod, name):
        """The folder that a volume is."""
        volume = next(volume for volume in pod["spec"]["volumes"] if volume["name"] == name)
        folder = self.folder / name
        if "persistentVolumeClaim" in volume:
            folder = kubelet.folder.parent / "claims" / volume["persistentVolumeClaim"]["claimName"]
        if folder.exists():
            return folder
        folder.mkdir(parents=True, exist_ok=True)
        if "secret" in volume:
            values = kubelet.secret(pod, volume["secret"]["secretName"])
            for item in volume["secret"]["items"]:
                (folder / item["path"]).parent.mkdir(parents=True, exist_ok=True)
                (folder / item["path"]).write_bytes(values[item["key"]])
        for part in volume.get("projected", {}).get("sources", []):
            if "serviceAccountToken" in part:
                token = kubelet.api.ask("POST", f"{kubelet.space(pod)}/serviceaccounts/{pod['spec']['serviceAccountName']}/token", {"spec": {}})
                (folder / "token").write_text(token["status"]["token"])
                (folder / "namespace").write_text(pod["metadata"]["namespace"])
                shutil.copy(kubelet.folder.parent / "certificates/apiserver.crt", folder / "ca.crt")
        return folder

    def end(self, grace):
        """Told to its first process, then forced."""
        if self.kill_at is None:
            self.kill_at = time.monotonic() + grace
            self.terminate()
        elif time.monotonic() > self.kill_at:
            self.kill()

    def terminate(self):
        outer = self.process.pid
        for child in pathlib.Path(f"/proc/{outer}/task/{outer}/children").read_text().split():
            os.kill(int(child), signal.SIGTERM)

    def kill(self):
        self.process.kill()

    def exit_code(self):
        code = self.process.poll()
        return code if code is None or code >= 0 else 128 - code

    def state(self):
        """A container that is killed by anybody else counts as the kernel's victim."""
        code = self.exit_code()
        if code is None:
            return {"running": {"startedAt": self.began}}
        reason = "OOMKilled" if code == 137 and self.kill_at is None else "Error" if code else "Completed"
        return {"terminated": {"exitCode": code, "reason": reason, "finishedAt": now()[:19] + "Z"}}

    def status(self):
        return {"name": self.spec["name"], "image": "", "imageID": "", "restartCount": self.restarts, "ready": self.exit_code() is None,
                "state": self.state(), "lastState": self.last_state}


class ImageContainer(Container):
    """A real container of the manifest's image, with its security context and memory limit. Its root file system is read-only, as a
    cluster's policy may demand."""

    def start(self, kubelet, pod, environment, log):
        spec = self.spec
        security = pod["spec"].get("securityContext", {}) | spec.get("securityContext", {})
        self.pid_file = self.folder / f"pid-{spec['name']}"
        self.pid_file.unlink(missing_ok=True)
        # podman runs in the node's network namespace, which is its "host".
        options = ["--network=host", f"--hostname={environment['HOSTNAME']}", f"--pidfile={self.pid_file}",
                   "--dns=none", "--no-hosts", f"--volume={self.folder}/hosts:/etc/hosts", f"--workdir={spec.get('workingDir', '/')}"]
        options += [f"--env={name}={value}" for name, value in environment.items()]
        options += self.security_options(security)
        if memory := spec.get("resources", {}).get("limits", {}).get("memory"):
            size = memory.removesuffix("i").lower()  # podman writes 2Gi as 2g.
            options += [f"--memory={size}", f"--memory-swap={size}"]
        for mount in spec["volumeMounts"]:
            folder = self.source(kubelet, pod, mount["name"])
            volume = next(volume for volume in pod["spec"]["volumes"] if volume["name"] == mount["name"])
            if "emptyDir" in volume:
                folder.chmod(0o777)
            elif "persistentVolumeClaim" in volume and "fsGroup" in security:
                os.chown(folder, -1, security["fsGroup"])
                folder.chmod(0o2775)
            is_read_only = mount.get("readOnly") or "secret" in volume
            options.append(f"--volume={folder}:{mount['mountPath']}:{'ro' if is_read_only else 'rw'}")
        return subprocess.Popen([*kubelet.podman, *options, spec["image"], *spec["command"], *spec.get("args", [])],
                                stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    @staticmethod
    def security_options(security):
        """podman applies its default seccomp profile in any case."""
        options = [f"--cap-drop={name}" for name in security.get("capabilities", {}).get("drop", [])]
        options += [f"--group-add={group}" for group in (*security.get("supplementalGroups", []), security.get("fsGroup")) if group]
        if "runAsUser" in security:
            options.append(f"--user={security['runAsUser']}")
        if not security.get("allowPrivilegeEscalation", True):
            options.append("--security-opt=no-new-privileges")
        return options

    def send(self, number):
        """Returns whether the container has a first process yet."""
        with contextlib.suppress(FileNotFoundError, ValueError, ProcessLookupError):
            os.kill(int(self.pid_file.read_text()), number)
            return True
        return False

    def terminate(self):
        if not self.send(signal.SIGTERM):
            self.kill_at = None  # The next look tries again.

    def kill(self):
        self.send(signal.SIGKILL)


class Kubelet:
    def __init__(self, node, address, server, folder):
        self.node, self.address, self.folder = node, address, folder / node
        self.is_dual_stack = (folder / "dual-stack").exists()
        self.podman = json.loads((folder / "podman").read_text()) if (folder / "podman").exists() else None
        self.new_container = ImageContainer if self.podman else Container
        self.api = Api(server, folder)
        self.containers = {}
        self.sidecars = {}
        self.leased = 0

    @staticmethod
    def space(pod):
        return f"/api/v1/namespaces/{pod['metadata']['namespace']}"

    def secret(self, pod, name):
        while True:
            found = self.api.ask("GET", f"{self.space(pod)}/secrets/{name}")
            if found:
                return {key: base64.b64decode(value) for key, value in found["data"].items()}
            time.sleep(LOOK_SECONDS)

    def live(self):
        """As a node must show that it does."""
        if time.monotonic() < self.leased + LEASE_SECONDS:
            return
        self.leased = time.monotonic()
        leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
        if not self.api.ask("PATCH", f"{leases}/{self.node}", {"spec": {"renewTime": now()}}, MERGE):
            self.api.ask("POST", "/api/v1/nodes", {"metadata": {"name": self.node}})
            self.api.ask("POST", leases, {"metadata": {"name": self.node}, "spec": {"holderIdentity": self.node, "leaseDurationSeconds": 4}})
        room = {"cpu": "1", "memory": "4Gi", "pods": "10"}
        self.api.ask("PATCH", f"/api/v1/nodes/{self.node}/status", {"status": {
            "capacity": room, "allocatable": room, "addresses": [{"type": "InternalIP", "address": self.address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": PORT}},
            "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now()[:19] + "Z"}]}}, MERGE)

    def tell(self, pod, phase, state):
        is_ready = str(phase == "Running")
        sidecars = [sidecar.status() for sidecar in self.sidecars.get(pod["metadata"]["uid"], [])]
        self.api.ask("PATCH", f"{self.space(pod)}/pods/{pod['metadata']['name']}/status", {"status": {
            "phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}],
            "conditions": [*(line for line in pod["status"].get("conditions", []) if not line["type"].endswith("Ready")),
                           {"type": "Ready", "status": is_ready}, {"type": "ContainersReady", "status": is_ready}],
            "initContainerStatuses": sidecars,
            "containerStatuses": [{"name": "teson", "image": "", "imageID": "", "restartCount": 0, "ready": phase == "Running", "state": state}]}}, MERGE)

    def look_at(self, pod):
        meta, phase = pod["metadata"], pod["status"].get("phase")
        container = self.containers.get(meta["uid"])
        has_ended = phase in ("Succeeded", "Failed")
        if not container and phase == "Pending" and "deletionTimestamp" not in meta:
            self.sidecars[meta["uid"]] = [self.new_container(self, pod, spec) for spec in pod["spec"].get("initContainers", [])]
            self.containers[meta["uid"]] = self.new_container(self, pod, pod["spec"]["containers"][0])
            return self.tell(pod, "Running", {"running": {"startedAt": now()[:19] + "Z"}})
        # One that this kubelet does not know has ended with the machine.
        code = container.exit_code() if container else 255
        # Sidecars are restarted while the main container runs, and are told to end after it.
        sidecars = self.sidecars.get(meta["uid"], [])
        for number, sidecar in enumerate(sidecars):
            assert sidecar.spec["restartPolicy"] == "Always"
            if code is not None and sidecar.exit_code() is None:
                return sidecar.end(meta.get("deletionGracePeriodSeconds", pod["spec"]["terminationGracePeriodSeconds"]))
            if code is None and sidecar.exit_code() is not None and "deletionTimestamp" not in meta:
                sidecars[number] = self.new_container(self, pod, sidecar.spec, sidecar)
                self.tell(pod, "Running", {"running": {"startedAt": container.began}})
        if code is not None and not has_ended:
            self.tell(pod, "Failed" if code else "Succeeded", {"terminated": {"exitCode": code, "finishedAt": now()[:19] + "Z"}})
        if "deletionTimestamp" in meta:
            if code is None:
                return container.end(meta["deletionGracePeriodSeconds"])
            self.api.ask("DELETE", f"{self.space(pod)}/pods/{meta['name']}", {"gracePeriodSeconds": 0})

    def run(self):
        while True:
            self.live()
            pods = self.api.ask("GET", "/api/v1/pods")["items"]
            for pod in pods:
                if pod["spec"].get("nodeName") == self.node:
                    self.look_at(pod)
            services = self.api.ask("GET", "/api/v1/services")["items"]
            for container in self.containers.values():
                container.write_names(dns_records(pods, services, container.namespace))
            time.sleep(LOOK_SECONDS)


class Logs(http.server.BaseHTTPRequestHandler):
    """What `kubectl logs` shows: /containerLogs/NAMESPACE/POD/CONTAINER?follow=true&tailLines=20"""

    kubelet = None

    def do_GET(self):
        url = urllib.parse.urlparse(self.path)
        query = dict(urllib.parse.parse_qsl(url.query))
        container = next(one for one in self.kubelet.containers.values() if one.name == url.path.split("/")[3])
        self.send_response(200)
        self.end_headers()
        with contextlib.suppress(OSError), container.log.open("rb") as log:
            if "sinceSeconds" in query:
                log.seek(0, os.SEEK_END)
            lines = log.readlines()[-int(query.get("tailLines", 1 << 30)):]
            while lines or ("follow" in query and container.exit_code() is None):
                self.wfile.write(b"".join(lines))
                self.wfile.flush()
                time.sleep(LOOK_SECONDS)
                lines = log.readlines()
            self.wfile.write(log.read())

    def log_message(self, *_):
        pass


def main():
    node, address, server, folder = sys.argv[1:]
    folder = pathlib.Path(folder)
    Logs.kubelet = Kubelet(node, address, server, folder)
    logs = http.server.ThreadingHTTPServer((address, PORT), Logs)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "certificates/apiserver.crt", folder / "certificates/apiserver.key")
    logs.socket = tls.wrap_socket(logs.socket, server_side=True)
    threading.Thread(target=logs.serve_forever, daemon=True).start()
    Logs.kubelet.run()


if __name__ == "__main__":
    main()

"""Several machines in one: network namespaces, and lines between them that a test can cut, one way or both, or make slow and lossy."""

import contextlib
import ctypes
import fcntl
import heapq
import itertools
import os
import random
import re
import select
import shutil
import signal
import socket
import struct
import subprocess
import threading
import time

from harness import Skip

NEAR, FAR = "10.97.53.1", "10.97.53.2"
NOBODY = "02:00:00:00:00:99"
numbers = itertools.count()


def remove_leftovers():
    """Of tests that were killed."""
    for name in re.findall(r"^(teson-(\d+)-\S+)", ip("netns", "list"), re.M):
        if not os.path.exists(f"/proc/{name[1]}"):
            # Another test may be removing them too.
            with contextlib.suppress(OSError):
                for pid in ip("netns", "pids", name[0]).split():
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(int(pid), signal.SIGKILL)
                ip("netns", "delete", name[0])


def run(*words):
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise OSError(f"{' '.join(words)}: {done.stderr.strip()}")
    return done.stdout


def ip(*words):
    return run("ip", *words)


class Machines:
    """Namespaces, without a line between them yet. Skips the test where they cannot be had."""

    def __init__(self, *names):
        self.prefix = f"teson-{os.getpid()}-{next(numbers)}-"
        self.spaces = [self.prefix + name for name in names or ("near", "far")]
        self.near, self.far = self.spaces[0], self.spaces[-1]
        self.made = []

    def __enter__(self):
        if os.geteuid() != 0:
            raise Skip("network namespaces need root")
        if not shutil.which("ip"):
            raise Skip("network namespaces need the program ip (package iproute2)")
        try:
            remove_leftovers()
            for name in self.spaces:
                ip("netns", "add", name)
                self.made.append(name)
                ip("-n", name, "link", "set", "lo", "up")
        except OSError as error:
            self.__exit__()
            raise Skip(f"no network namespaces here: {error}") from None
        return self

    def __exit__(self, *_):
        for name in self.made:
            with contextlib.suppress(OSError):
                ip("netns", "delete", name)

    def on_near(self):
        """The start of a command that runs there."""
        return ["ip", "netns", "exec", self.near]

    def on_far(self):
        """The same, and the machine's name is `far`."""
        return ["ip", "netns", "exec", self.far, "unshare", "--uts", "sh", "-c", 'hostname far; exec "$0" "$@"']


class Cable(Machines):
    """A pair of veth interfaces."""

    def __enter__(self):
        super().__enter__()
        try:
            ip("-n", self.near, "link", "add", "line", "type", "veth", "peer", "name", "line", "netns", self.far)
            for name, address in ((self.near, NEAR), (self.far, FAR)):
                ip("-n", name, "address", "add", f"{address}/30", "dev", "line")
                ip("-n", name, "link", "set", "line", "up")
        except OSError as error:
            self.__exit__()
            raise Skip(f"no veth interfaces here: {error}") from None
        return self

    def cut(self):
        ip("-n", self.near, "link", "set", "line", "down")

    def join(self):
        ip("-n", self.near, "link", "set", "line", "up")

    def cut_one_way(self, sender):
        """What one side sends goes to nobody; it notices nothing."""
        name, address = {"near": (self.near, FAR), "far": (self.far, NEAR)}[sender]
        ip("-n", name, "neighbour", "replace", address, "lladdr", NOBODY, "dev", "line", "nud", "permanent")

    def join_one_way(self, sender):
        name, address = {"near": (self.near, FAR), "far": (self.far, NEAR)}[sender]
        ip("-n", name, "neighbour", "delete", address, "dev", "line")


class Cluster(Machines):
    """Hosts n1, n2, … on one switch, and `login`, from where they are reached by `ssh HOST COMMAND`. All see the same files,
    but in the folder `apart`, if there is one: there each has its own."""

    def __init__(self, hosts, folder, apart=None):
        self.hosts = [f"n{number + 1}" for number in range(hosts)]
        super().__init__("login", *self.hosts, "switch")
        self.apart, self.disks = apart, {}
        self.ssh = folder / "ssh"
        self.kernel_logs = folder / "kernel-logs"

    def write_ssh(self):
        disks = " ".join(f"{name}) disk='nsenter --mount=/proc/{disk.pid}/ns/mnt' ;;" for name, disk in self.disks.items())
        self.ssh.write_text(f"""#!/bin/sh
unset TESON_TLS_CERT TESON_TLS_KEY TESON_TLS_CA
case "$1" in {disks} *) disk= ;; esac
exec $disk ip netns exec {self.prefix}$1 unshare --uts sh -c 'hostname "$0"; mount --bind "$1/$0" /dev/kmsg; exec sh -c "$2"' "$1" "{self.kernel_logs}" "$2"
""")
        self.ssh.chmod(0o755)

    def new_disk(self, host):
        """A process that keeps a view of the file system in which `apart` is a disk of its own. An older one is lost."""
        self.apart.mkdir(exist_ok=True)
        if host in self.disks:
            self.remove_disk(host)
        keeper = subprocess.Popen(["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && echo ready && exec sleep 600', self.apart],
                                  stdout=subprocess.PIPE, text=True)
        self.disks[host] = keeper
        if keeper.stdout.readline() != "ready\n":
            raise OSError("a file system cannot be mounted")
        self.write_ssh()

    def remove_disk(self, host):
        keeper = self.disks.pop(host)
        keeper.kill()
        keeper.wait()
        keeper.stdout.close()

    def __enter__(self):
        super().__enter__()
        switch = self.far
        try:
            ip("-n", switch, "link", "add", "switch", "type", "bridge")
            ip("-n", switch, "link", "set", "switch", "up")
            for number, name in enumerate(["login", *self.hosts]):
                ip("-n", switch, "link", "add", name, "type", "veth", "peer", "name", "line", "netns", self.prefix + name)
                ip("-n", switch, "link", "set", name, "master", "switch", "up")
                ip("-n", self.prefix + name, "address", "add", f"10.97.54.{number + 1}/24", "dev", "line")
                ip("-n", self.prefix + name, "link", "set", "line", "up")
                ip("-n", self.prefix + name, "route", "add", "default", "dev", "line")
            self.kernel_logs.mkdir(exist_ok=True)
            for name in self.hosts:
                (self.kernel_logs / name).write_text("")
            for name in self.hosts if self.apart else ():
                self.new_disk(name)
        except OSError as error:
            self.__exit__()
            raise Skip(f"no bridge of veth interfaces here: {error}") from None
        self.write_ssh()
        return self

    def __exit__(self, *_):
        for name in list(self.disks):
            self.remove_disk(name)
        super().__exit__()

    def say_as_kernel(self, host, message):
        """Each host has a kernel's log of its own, with what the tests write there."""
        with (self.kernel_logs / host).open("a") as log:
            log.write(f"3,1,{time.monotonic_ns() // 1000},-;{message}\n")

    def on(self, host):
        """The start of a command that runs there."""
        return ["ip", "netns", "exec", self.prefix + host]

    def limit(self, rate, hosts=None):
        """What each host sends, such as "1gbit"."""
        for name in hosts or self.hosts:
            run("tc", "-n", self.prefix + name, "qdisc", "replace", "dev", "line", "root", "tbf", "rate", rate, "burst", "512kb", "latency", "20ms")

    def cut(self, host):
        ip("-n", self.far, "link", "set", host, "down")

    def join(self, host):
        ip("-n", self.far, "link", "set", host, "up")

    def working(self):
        """The hosts that train; others stand by."""
        return [host for host in self.hosts if any(self.is_worker(pid) for pid in self.processes(host))]

    def processes(self, host):
        return ip("netns", "pids", self.prefix + host).split()

    @staticmethod
    def is_worker(pid):
        with contextlib.suppress(OSError):
            with open(f"/proc/{pid}/cmdline", encoding="utf-8") as words:
                return "teson-worker" in words.read()
        return False

    def kill(self, host):
        """Every process there at once, as when its power fails."""
        for pid in self.processes(host):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


class Capture:
    """What passes through a namespace over TCP: the first `bytes_max` of it."""

    CLONE_NEWNET, ETH_P_ALL, TCP = 0x40000000, 3, 6
    ETHERNET_HEADER_BYTES, IP = 14, b"\x08\x00"

    def __init__(self, space, bytes_max=16 << 20):
        self.space, self.bytes_max = space, bytes_max
        self.seen = bytearray()
        self.ending = threading.Event()
        self.thread = threading.Thread(target=self.listen, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.ending.set()
        self.thread.join()

    def listen(self):
        # Of this thread alone.
        with open(f"/run/netns/{self.space}", "rb") as space:
            if ctypes.CDLL(None, use_errno=True).setns(space.fileno(), self.CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), f"entering {self.space}")
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(self.ETH_P_ALL)) as line:
            line.settimeout(0.1)
            while not self.ending.is_set() and len(self.seen) < self.bytes_max:
                with contextlib.suppress(TimeoutError):
                    frame, sender = line.recvfrom(1 << 17)
                    packet = frame[self.ETHERNET_HEADER_BYTES:]
                    # A switch sees it come, and go.
                    if frame[12:14] != self.IP or packet[9] != self.TCP or sender[2] == socket.PACKET_OUTGOING:
                        continue
                    segment = packet[4 * (packet[0] & 15):struct.unpack_from("!H", packet, 2)[0]]
                    self.seen += segment[4 * (segment[12] >> 4):]


class SlowLine(Machines):
    """TUN interfaces, between which this process carries each packet `delay` seconds late and loses a share of them."""

    SET_INTERFACE, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
    PACKET_BYTES_MAX = 65536

    def __init__(self, delay, loss, seed=1):
        super().__init__()
        self.delay, self.loss, self.random = delay, loss, random.Random(seed)
        self.carried = self.lost = 0
        self.ends = []
        self.ending = threading.Event()

    def __enter__(self):
        super().__enter__()
        try:
            for name, own, other in ((self.near, NEAR, FAR), (self.far, FAR, NEAR)):
                end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
                self.ends.append(end)
                interface = f"teson{next(numbers)}p{os.getpid() % 100000}"
                fcntl.ioctl(end, self.SET_INTERFACE, struct.pack("16sH14x", interface.encode(), self.TUN_WITHOUT_HEADER))
                ip("link", "set", interface, "netns", name)
                ip("-n", name, "address", "add", own, "peer", other, "dev", interface)
                ip("-n", name, "link", "set", interface, "up")
        except OSError as error:
            self.__exit__()
            raise Skip(f"no TUN interfaces here: {error}") from None
        self.thread = threading.Thread(target=self.carry, daemon=True)
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.ending.set()
        if hasattr(self, "thread"):
            self.thread.join()
        for end in self.ends:
            os.close(end)
        super().__exit__()

    def carry(self):
        late = []
        count = 0
        while not self.ending.is_set():
            wait = min(0.1, max(0.0, late[0][0] - time.monotonic())) if late else 0.1
            for end in select.select(self.ends, [], [], wait)[0]:
                with contextlib.suppress(BlockingIOError):
                    while True:
                        packet = os.read(end, self.PACKET_BYTES_MAX)
                        count += 1
                        if self.random.random() < self.loss:
                            self.lost += 1
                        else:
                            heapq.heappush(late, (time.monotonic() + self.delay, count, self.ends[end == self.ends[0]], packet))
            while late and late[0][0] <= time.monotonic():
                _, _, end, packet = heapq.heappop(late)
                self.carried += 1
                with contextlib.suppress(OSError):
                    os.write(end, packet)

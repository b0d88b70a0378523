# ctest: parallel
"""Who an owner lets in through its door, what strangers cost it; the host agent as a program."""

import os
import signal
import socket
import struct
import subprocess
import time

from harness import TESON, main, wait_until
from network import Owner

DESCRIPTORS = 50
GROWTH_MB_MAX = 50
# Of a connection that proves nothing, with room for a slow machine.
SILENCE_SECONDS_MAX = 20


def resident_mb(pid):
    with open(f"/proc/{pid}/statm") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGESIZE") / 1e6


def descriptors(pid):
    return len(os.listdir(f"/proc/{pid}/fd"))


def hello(job=b"teson", purpose=b"actor", body=b"", claimed=None, magic=0x484E5354):
    """The first message of a handshake (docs/formats/frame.md); `claimed`: lengths that it lies about."""
    lengths = claimed or (len(job), len(purpose), len(body))
    return struct.pack("<IHBBHHIQQ", magic, 1, 0, 1, *lengths, 1, 2) + job + purpose + body


def is_closed(connection):
    """By the other side."""
    connection.setblocking(False)
    try:
        while connection.recv(65536):
            pass
        return True
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


def strangers_are_dropped_and_cost_nothing(case):
    with Owner(case.folder, 2) as owner:
        address = "127.0.0.1", owner.ask("listen", "tcp:127.0.0.1:0", "tcp:127.0.0.1:0")["port"]
        pid = owner.process.pid
        before = resident_mb(pid)
        rubbish = [
            b"GET / HTTP/1.1\r\n\r\n",
            os.urandom(100_000),
            hello(magic=1),
            hello(claimed=(0xFFFF, 0xFFFF, 0xFFFFFFFF)),
            hello(claimed=(5, 5, 2**31)),
            hello()[:17],
            hello() + os.urandom(32),
            hello(job=b"another"),
            hello() + os.urandom(32) + struct.pack("<QQQQ", 2**63, 2**64 - 1, 2**31, 7) * 1000,
            b"",
        ]
        connections = []
        for round_number in range(30):
            for text in rubbish:
                connection = socket.create_connection(address, timeout=120)
                connections.append(connection)
                try:
                    connection.sendall(text)
                except ConnectionError:
                    pass
        wait_until(lambda: all(is_closed(connection) for connection in connections), SILENCE_SECONDS_MAX,
                   lambda: f"{sum(not is_closed(c) for c in connections)} of {len(connections)} strangers are still there")
        assert owner.process.poll() is None
        assert resident_mb(pid) - before < GROWTH_MB_MAX, (before, resident_mb(pid))
        wait_until(lambda: descriptors(pid) < DESCRIPTORS, 10, lambda: f"{descriptors(pid)} descriptors are open")


def nobody_is_waited_for_without_a_secret_where_strangers_could_come(case):
    with Owner(case.folder, 2, secret="") as owner:
        refused = owner.ask("listen", "tcp:0.0.0.0:0", "tcp:0.0.0.0:0")["error"]
        assert "secret" in refused and "0.0.0.0" in refused, refused


def a_socket_file_is_for_its_user_alone_and_goes_with_the_owner(case):
    path = case.folder / "door"
    with Owner(case.folder, 2) as owner:
        assert "error" not in owner.ask("listen", f"unix:{path}", f"unix:{path}")
        assert path.stat().st_mode & 0o077 == 0, oct(path.stat().st_mode)
    assert not path.exists()


def an_agent_without_an_owner_says_so_once_and_waits(case):
    with subprocess.Popen([TESON, "host", "--join", "tcp:127.0.0.1:1"], stdout=subprocess.PIPE, text=True) as agent:
        line = agent.stdout.readline()
        assert "no owner yet" in line and "tcp:127.0.0.1:1" in line, line
        time.sleep(2.5)
        agent.send_signal(signal.SIGINT)
        rest, _ = agent.communicate(timeout=120)
        assert rest.count("no owner yet") == 0, rest
        assert agent.returncode == 130


def partial_tls_settings_stop_an_agent(case):
    done = subprocess.run([TESON, "host", "--join", case.folder], env={**os.environ, "TESON_TLS_CERT": "agent.crt"},
                          capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2 and "without TESON_TLS_KEY and TESON_TLS_CA" in done.stderr, done


def what_is_asked_for_must_make_sense(case):
    for arguments in (["--join", "nowhere"], ["--join", "tcp:127.0.0.1:99999"], []):
        done = subprocess.run([TESON, "host", *arguments], capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 2 and "--join" in done.stderr, (arguments, done)


if __name__ == "__main__":
    main(strangers_are_dropped_and_cost_nothing, nobody_is_waited_for_without_a_secret_where_strangers_could_come,
         a_socket_file_is_for_its_user_alone_and_goes_with_the_owner, an_agent_without_an_owner_says_so_once_and_waits,
         partial_tls_settings_stop_an_agent, what_is_asked_for_must_make_sense)

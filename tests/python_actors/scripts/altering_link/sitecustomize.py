"""Routes a proc's connection to its test's main program through a relay that alters one word.

The relay repairs the checksums of docs/formats/frame.md, so only authentication can notice.
"""

import os
import re
import socket
import threading

import xxhash


def checksum(data):
    return xxhash.xxh3_64_intdigest(data).to_bytes(8, "little")


def relay(source, target):
    data = b""
    while more := source.recv(1 << 16):
        handshake, magic, rest = (data + more).partition(b"TSN1")
        target.sendall(handshake)
        data = magic + rest
        while len(data) >= (end := 48 + int.from_bytes(data[24:32], "little")):
            frame, data = data[:end], data[end:]
            if b"genuine" in frame and b"class Folder" not in frame:  # The script's text passes.
                payload = frame[48:].replace(b"genuine", b"altered")
                header = frame[:32] + checksum(payload)
                frame = header + checksum(header) + payload
            target.sendall(frame)


def serve():
    proc = listener.accept()[0]
    owner = socket.create_connection(("127.0.0.1", int(port)))
    threading.Thread(target=relay, args=(proc, owner), daemon=True).start()
    relay(owner, proc)


ticket = os.environ["TESON_PROC"]
port = re.search(rb"tcp:127.0.0.1:(\d+)", bytes.fromhex(ticket.rpartition(":")[2]))[1]
listener = socket.create_server(("127.0.0.2", int(port)))
os.environ["TESON_PROC"] = ticket.replace(b"127.0.0.1".hex(), b"127.0.0.2".hex())
threading.Thread(target=serve, daemon=True).start()

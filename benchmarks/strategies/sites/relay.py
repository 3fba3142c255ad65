"""``relay.py PORT SOCKET COMMAND ...``: in an empty network namespace, run a command that reaches one Unix socket at a port."""

import contextlib
import socket
import subprocess
import sys
import threading


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 18):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def serve(listener: socket.socket, path: str) -> None:
    while True:
        inner, outer = listener.accept()[0], socket.socket(socket.AF_UNIX)
        outer.connect(path)
        for ends in ((inner, outer), (outer, inner)):
            threading.Thread(target=copy, args=ends, daemon=True).start()


if __name__ == "__main__":
    port, path, *command = sys.argv[1:]
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "the namespace has other interfaces"
    threading.Thread(target=serve, args=(socket.create_server(("127.0.0.1", int(port))), path), daemon=True).start()
    raise SystemExit(subprocess.run(command, check=False).returncode)

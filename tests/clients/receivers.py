"""Servers that receive events and audit records: HTTP, syslog and NATS JetStream."""

import contextlib
import http.server
import json
import shutil
import socket
import socketserver
import subprocess
import threading

import pytest
from nodes import eventually


@contextlib.contextmanager
def serving(port, handler):
    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True

    with Server(("127.0.0.1", port), handler) as server:
        server.records = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.records
        server.shutdown()


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.records.extend(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["Records"])
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


class Syslog(socketserver.StreamRequestHandler):
    def handle(self):
        rest = self.rfile.read()
        while rest:
            length, rest = rest.split(b" ", 1)
            *head, message = rest[: int(length)].decode().split(" ", 7)
            assert (head[0], head[3], head[5]) == ("<109>1", "meridian", "audit")
            self.server.records.append(json.loads(message))
            rest = rest[int(length) :]


class Nats:
    """A real `nats-server`, which wants a password."""

    def __init__(self, port, directory):
        self.program = shutil.which("nats-server") or shutil.which("nats-server", path="/usr/sbin")
        if not self.program:
            pytest.skip("nats-server is not installed")
        self.port, self.directory = port, directory

    def __enter__(self):
        words = ["-a", "127.0.0.1", "-p", self.port, "-js", "-sd", self.directory, "--user", "u", "--pass", "p"]
        self.process = subprocess.Popen([self.program, *map(str, words)], stderr=subprocess.DEVNULL)

        def is_up():
            with contextlib.suppress(OSError):
                return self.request("$JS.API.INFO")

        eventually(is_up)
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()

    def request(self, subject, body=None):
        text = json.dumps(body) if body else ""
        with socket.create_connection(("127.0.0.1", self.port), timeout=5) as connection:
            commands = f'CONNECT {{"user":"u","pass":"p"}}\r\nSUB r 1\r\nPUB {subject} r {len(text)}\r\n{text}\r\n'
            lines = connection.makefile("rb")
            lines.readline()
            connection.sendall(commands.encode())
            return next((json.loads(next(lines)) for line in lines if line.startswith(b"MSG")), None)

"""Plays attacks and outages on a test cluster with ordinary commands, and checks the alerts and the Overview's tiles."""

import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from tiles import shown

# An alert must fire within this many seconds after its rule's own window.
GRACE = 120
NODES = ["storage-1", "storage-2", "storage-3"]
# Loopback addresses in other /24 networks than the users' own.
GUESSER, THIEF = "127.0.66.1", "127.0.77.1"
UNKNOWN = "Unknown gray"
HEALTHY = {
    "Reads": "OK green",
    "Writes": "OK green",
    "Metadata members": "1 green",
    "Unreachable storage nodes": "0 green",
    "Lost chunks": "0 green",
    "Missing replicas": "0 green",
}


class Prometheus(Protocol):
    def ask(self, path: str, **arguments: object) -> Any: ...


class Coffer(Protocol):
    def __call__(self, *arguments: str, user: str = ..., fails: bool = ..., **settings: str) -> str: ...


def relay(source: str, server: str) -> str:
    """Forwards connections to the server from another address, and returns the address to connect to."""
    listener = socket.create_server(("127.0.0.1", 0))
    host, port = server.rsplit(":", 1)

    def copy(one: socket.socket, other: socket.socket) -> None:
        with suppress(OSError):
            other.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := one.recv(1 << 16):
                other.sendall(data)
            other.shutdown(socket.SHUT_WR)

    def accept() -> None:
        while True:
            pair = listener.accept()[0], socket.create_connection((host, int(port)), source_address=(source, 0))
            for ends in (pair, pair[::-1]):
                threading.Thread(target=copy, args=ends, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return f"127.0.0.1:{listener.getsockname()[1]}"


class Incidents:
    def __init__(self, coffer: Coffer, prometheus: Prometheus, cluster: Path, server: str, panels: list[dict[str, Any]]) -> None:
        """`panels` are those of the Overview, with queries that are ready to run."""
        self.coffer, self.prometheus, self.cluster, self.server = coffer, prometheus, cluster, server
        self.panels = {panel["title"]: panel for panel in panels}
        self.work = cluster.parent / "work"
        self.work.mkdir()

    def play(self) -> None:
        self.expect_tiles("healthy", HEALTHY)
        self.lose_a_chunk()
        self.expect_alert("a lost chunk", 'alertname="CofferDataLost"', time.time(), 0)
        self.expect_tiles("a lost chunk", {"Reads": "OK green", "Writes": "OK green", "Lost chunks": "1 red"})

        first_down = self.kill(NODES[0])
        self.attack()
        degraded = HEALTHY | {"Lost chunks": "1 red", "Missing replicas": UNKNOWN}
        self.expect_tiles("one node down", degraded | {"Unreachable storage nodes": "1 orange"})
        assert not self.query('ALERTS{alertname="CofferWritesBlocked"}'), "two nodes are enough to write"

        self.expect_alert("two nodes down", 'alertname="CofferWritesBlocked"', self.kill(NODES[1]), 60)
        self.expect_tiles("two nodes down", degraded | {"Writes": "Down red", "Unreachable storage nodes": "2 orange"})
        self.expect_alert("one node down", 'alertname="CofferNodeSilent"', first_down, 300)

        self.kill("metadata-1")
        self.expect_alert("lost quorum", 'alertname="CofferNoLeader"', self.kill("metadata-2"), 60)
        down = {"Reads": "Down red", "Writes": "Down red", "Metadata members": "0 red", "Active findings": UNKNOWN}
        self.expect_tiles("lost quorum", degraded | down | {"Unreachable storage nodes": UNKNOWN})

    def attack(self) -> None:
        coffer, files, guesser, thief = self.coffer, self.work / "files", relay(GUESSER, self.server), relay(THIEF, self.server)
        for folder, count in (("archive", 1600), ("reports", 520)):
            (files / folder).mkdir(parents=True)
            for number in range(count):
                (files / folder / str(number)).write_text(f"Line {number} of a document.\n" * 20, encoding="utf-8")
        coffer("put", "-r", str(files), "/alice")
        coffer("put", str(files / "archive/0"), "/alice/passwords")
        coffer("alerts", "watch", "/alice/passwords")
        assert not self.query('coffer_findings_active{rule!="protection_lowered"} > 0'), "normal work raises nothing"
        started = {}

        def run(what: str, rule: str, severity: str) -> None:
            name = {"critical": "CofferAttack", "warning": "CofferSuspicion"}[severity]
            started[what] = (f'alertname="{name}",rule="{rule}"', time.time())

        for _ in range(10):
            coffer("login", "bob", user="guesser", fails=True, COFFER_SERVER=guesser, COFFER_PASSWORD="a wrong guess")
        run("password guessing", "guessing", "warning")
        coffer("share", "/alice/files/archive", "bob")
        for number in range(42):
            coffer("mkdir", f"/alice/files/archive/try-{number}", user="bob", fails=True)
        run("probing", "probing", "warning")
        coffer("login", "alice", user="thief", COFFER_SERVER=thief)
        coffer("get", "-r", "/alice/files", str(self.work / "stolen"), user="thief", COFFER_SERVER=thief)
        run("mass download", "mass_read", "critical")
        coffer("cat", "/alice/passwords", user="thief", COFFER_SERVER=thief)
        run("reading a decoy", "watched", "critical")
        for file in (files / "reports").iterdir():
            file.write_bytes(os.urandom(600))
        coffer("sync", "--yes", str(files / "reports"), "/alice/files/reports")
        run("mass overwrite", "mass_change", "warning")
        run("ransomware", "encrypted", "critical")
        for what, (labels, since) in started.items():
            self.expect_alert(what, labels, since, 0)
        # The seventh is for the shorter retention period. The thief's login must not count as a takeover.
        self.expect_tiles("under attack", {"Active findings": "7 red"})

    def lose_a_chunk(self) -> None:
        def segments() -> dict[Path, bytes]:
            return {file: file.read_bytes() for node in NODES for file in (self.cluster / node / "data/segments").iterdir()}

        def chunks() -> set[int]:
            return {node["chunks"] for node in json.loads(self.coffer("status", "--json"))["nodes"]}

        before, count, file = segments(), max(chunks()), self.work / "doomed"
        file.write_bytes(os.urandom(100_000))
        self.coffer("put", str(file), "/alice/doomed")
        wait(lambda: chunks() == {count + 1}, time.time() + GRACE, lambda: "the chunk is not on all nodes")
        for segment, now in segments().items():
            # Segments may be preallocated, so the new chunk starts at the first difference.
            old = before.get(segment, b"")
            start = next((at for at in range(0, len(now), 4096) if now[at : at + 4096] != old[at : at + 4096]), None)
            if start is not None:
                with segment.open("r+b") as damaged:
                    damaged.seek(start + 50_000)
                    damaged.write(bytes(64))
        self.coffer("check", "/alice/doomed", fails=True)

    def kill(self, name: str) -> float:
        os.kill(int((self.cluster / name / "pid").read_text(encoding="utf-8")), signal.SIGKILL)
        return time.time()

    def query(self, query: str) -> list[dict[str, Any]]:
        return list(self.prometheus.ask("query", query=query)["result"])

    def expect_alert(self, what: str, labels: str, since: float, window: int) -> None:
        firing = f'ALERTS{{{labels},alertstate="firing"}}'
        deadline = since + window + GRACE
        wait(lambda: bool(self.query(firing)), deadline + 5, lambda: f"{what}: no alert {labels}")
        fired = min(float(series["values"][0][0]) for series in self.query(f"{firing}[20m]"))
        assert fired <= deadline, f"{what}: {labels} fired {fired - deadline:.0f} s too late"
        print(f"  {what}: {labels} fired after {max(0, fired - since):.0f} s", flush=True)

    def tile(self, title: str) -> str:
        panel = self.panels[title]
        values = [float(one["value"][1]) for one in self.query(panel["targets"][0]["expr"])]
        texts = [(shown(panel["fieldConfig"]["defaults"], value), value) for value in values]
        return ", ".join(f"{word or f'{value:g}'} {colour}" for (word, colour), value in texts)

    def expect_tiles(self, what: str, expected: dict[str, str]) -> None:
        def tiles() -> dict[str, str]:
            return {title: self.tile(title) for title in expected}

        wait(lambda: tiles() == expected, time.time() + GRACE, lambda: f"{what}: the tiles show {tiles()}, not {expected}")
        print(f"  {what}: {expected}", flush=True)


def wait(is_so: Callable[[], bool], deadline: float, complaint: Callable[[], str]) -> None:
    while not is_so():
        if time.time() > deadline:
            sys.exit(complaint())
        time.sleep(2)

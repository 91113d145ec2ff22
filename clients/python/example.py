"""Registers a user, then stores, restores, shares and publishes files.

    python example.py <host:port of a gateway> <the cluster's ca.pem> <user name> < password
"""

import concurrent.futures
import hashlib
import pathlib
import sys
import tempfile

from coffer_files import Client, Refused


def main(server: str, ca_file: str, name: str) -> None:
    password = sys.stdin.readline().rstrip("\n")
    with Client(server, ca_file) as client:
        recovery_code = client.register(name, password)
        print(f"registered; the recovery code has {len(recovery_code)} characters")

        home = f"/{name}"
        client.make_directory(f"{home}/notes")
        for text in ("first thoughts", "second thoughts"):
            written = client.put(f"{home}/notes/today.txt", text)
            print(f"version {written.version} has {written.length} bytes")
        print("now:", client.get(f"{home}/notes/today.txt", as_text=True))
        print("versions:", [it.version for it in client.versions(f"{home}/notes/today.txt")])

        client.remove(f"{home}/notes", recursive=True)
        print("after removing:", [file.path for file in client.list(home)])
        print("in the trash:", [item.file.path for item in client.trash(home)])
        client.restore(f"{home}/notes")
        restored = client.restore(f"{home}/notes/today.txt", version=1)
        print("restored as version", restored.version)
        print("now:", client.get(f"{home}/notes/today.txt").decode())

        with tempfile.TemporaryDirectory() as folder:
            local, back = pathlib.Path(folder, "local"), pathlib.Path(folder, "back")
            local.write_bytes(bytes(range(256)) * 20_000)
            client.put_file(str(local), f"{home}/large.bin")
            client.get_file(f"{home}/large.bin", str(back))
            same = local.read_bytes() == back.read_bytes()
            print(f"{local.stat().st_size} bytes uploaded and downloaded, identical: {same}")
            digest = hashlib.sha256(local.read_bytes()).digest()
            stored = client.stat(f"{home}/large.bin", with_sha256=True)
            print("SHA-256 matches:", stored.sha256 == digest)
        with concurrent.futures.ThreadPoolExecutor(100) as pool:
            # This exceeds the per-user concurrency limit; the gateway queues the excess calls.
            puts = [pool.submit(client.put, f"{home}/many/{number}", "x", parents=True) for number in range(100)]
            print("concurrent uploads:", sum(put.result().version for put in puts))
        client.remove(f"{home}/many", recursive=True)
        client.make_symlink(f"{home}/latest", "notes/today.txt")
        print("link target:", client.stat(f"{home}/latest").link_target)
        client.remove(f"{home}/latest")
        found = client.find(home, "*.txt")
        print("found:", [file.path for file in found], "complete:", found.complete)

        with Client(server, ca_file) as other:
            friend = f"{name}-friend"
            other.register(friend, password)
            client.share(f"{home}/notes", friend, "writer")
            other.put(f"{home}/notes/from-a-friend.txt", "hello")
            print("shared:", [item.path for item in other.shared()])
            print("has access:", [grant.user for grant in client.access(f"{home}/notes")])
            other.make_directory(f"/{friend}/reply")
            other.share(f"/{friend}/reply", name)
            client.publish(f"{home}/notes", about="Thoughts of a day")
            print("published:", [item.about for item in other.search("notes")])
            other.send(name, "thanks")
            client.share(f"{home}/large.bin", friend)
            client.send(friend, "you are welcome")
            print("messages:", [message.text for message in other.messages().messages])
            client.unshare(f"{home}/notes", friend)
            print("still shared:", [item.path for item in other.shared()])

        try:
            client.get("/somebody-else/file")
        except Refused as rejected:
            print("rejected:", rejected.reason)
        client.logout()
        try:
            client.login(name, "not the password")
        except Refused as rejected:
            print("rejected:", rejected.reason)
        client.login(name, password)
        client.change_password(password, f"{password} and more")
        print("after changing the password:", sorted(file.path for file in client.list(home)))
        client.logout()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Verifies and decrypts the backup in tests/chaos/testdata, from docs/formats alone.

    python check_backup.py
"""

import pathlib
import re
import struct
import tarfile
from functools import reduce
from typing import Any

from blake3 import blake3
from cryptography.cobblestone import Cobblestone256Decryptor
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from decode import H, Reader, Refused, decode, many, record, tree_node, upto

FIXTURE = pathlib.Path(__file__).resolve().parents[1] / "chaos/testdata/backup-1.tar.xz"
HPKE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
R = Reader
LOG_ID = record("LogId", term=R.u64, node=R.u64, index=R.u64)
POINT = record("Point", log=LOG_ID, revision=R.u64, root=R.hash, time=R.u64, feed=R.u64, core=R.u32)
KEYS = many(lambda r: (r.hash(), r.bytes()))
HEADER = record("Header", cluster=R.hash, name=R.text, content=upto(3), point=POINT, keys=KEYS)
NAMES = (  # By content.
    r"metadata/\d{13}/state-(\d{12})",
    r"metadata/\d{13}/changes-(\d{12})-(\d{12})",
    r"chunks/\d{13}/(\d{12})-(\d{12})-\d{13}-(\d+)",
)


def require(condition: object, why: str) -> None:
    if not condition:
        raise Refused(why, "does not match the specification")


def read_key(text: str) -> X25519PrivateKey:
    (line,) = (s for s in text.lower().splitlines() if s.strip() and not s.startswith("#"))
    require(re.fullmatch("coffer-backup-secret-1-[0-9a-f]{72}", line), "key")
    raw = bytes.fromhex(line[-72:])
    key = X25519PrivateKey.from_private_bytes(raw[:32])
    require(raw[32:] == H("coffer/v1/backup-key", key.public_key().public_bytes_raw())[:4], "key")
    return key


def mac(setup: bytes, purpose: int, data: bytes) -> bytes:
    return blake3(bytes([purpose]) + data, key=H("coffer/v1/backup/mac", setup[-128:])).digest()


def read_file(name: str, data: bytes, key: X25519PrivateKey, setup: bytes) -> tuple[Any, list[bytes]]:
    """The header and the decrypted records."""
    body, checksum = data[:-64], data[-64:-32]
    require(blake3(body).digest() == checksum, "checksum")
    reader = Reader(body)
    require(reader.take(8) == b"COFFERBK" and reader.u16() == 1, "version")
    encoded = reader.bytes()
    start = body[: reader.at]
    require(reader.hash() == mac(setup, 1, start), "header MAC")
    require(data[-32:] == mac(setup, 2, checksum), "file MAC")
    header = decode(encoded, HEADER)
    require(header.name == name, "name")
    encrypted = dict(header.keys)[key.public_key().public_bytes_raw()]
    file_key = HPKE.decrypt(encrypted, key, info=b"coffer/v1/hpke/backup-file-key\0")
    records: list[bytes] = []
    is_end = 0
    while not is_end:
        is_end, length = divmod(reader.u32(), 2**31)
        require(max(length, len(encoded)) <= 8 * 2**20, "length")
        # decode.open_chunk derives the key, context and salt of a file's chunk, so it does not apply.
        context = blake3(start).digest() + struct.pack("<Q?", len(records), is_end)
        decryptor = Cobblestone256Decryptor(file_key, context)
        records.append(decryptor.update(reader.take(length)) + decryptor.finalize())
    require(records.pop() == b"" and reader.at == len(body), "end")
    return header, records


def check_state(header: Any, records: list[bytes], last: int) -> None:
    point = header.point
    first, *pieces, end = records
    require(point.log.index == last, "state index")
    require(first.startswith(b"\1\0" + header.cluster + bytes(17) + point.log.raw), "snapshot header")
    require(all(piece[:2] == b"\1\1" for piece in pieces), "snapshot rows")
    reader, rows = Reader(b"".join(decode(piece[2:], R.bytes) for piece in pieces)), []
    while reader.at < len(reader.data):
        table, key_length, value_length = reader.u8(), reader.u32(), reader.u32()
        rows.append(((table, reader.take(key_length)), reader.take(value_length)))
    require([key for key, _ in rows] == sorted(dict(rows)), "row order")
    chained = reduce(lambda h, message: H("coffer/v1/member/snapshot", h + message), records[:-1], bytes(32))
    require(end == b"\1\2" + struct.pack("<Q", len(rows)) + chained, "snapshot end")
    meta = {key: value for (table, key), value in rows if table == 0}
    size, peaks = decode(meta[b"frontier"], lambda r: (r.u64(), r.list(r.hash)))
    root = reduce(lambda right, peak: tree_node(peak, right), reversed(peaks))
    values = meta[b"time"] + meta.get(b"feed", bytes(8)) + meta[b"core_version"]
    require(point.raw == point.log.raw + struct.pack("<Q", size) + root + values, "state point")


def check_changes(header: Any, records: list[bytes], after: int, last: int) -> None:
    entries = [entry for data in records for entry in decode(data, many(R.bytes))]
    require(all(entry[0] == 1 and entry[25] < 3 for entry in entries), "entry")
    ids = [decode(entry[1:25], LOG_ID) for entry in entries]
    require([log.index for log in ids] == list(range(after + 1, last + 1)), "changes range")
    require(ids[-1] == header.point.log, "changes point")


def check_pack(header: Any, records: list[bytes], after: int, until: int, missing: int) -> None:
    require(after < until <= header.point.feed, "pack range")
    require(0 < len(records) + missing <= until - after, "chunk count")


def rejected(why: str, name: str, data: bytes, key: X25519PrivateKey, setup: bytes) -> None:
    try:
        read_file(name, data, key, setup)
    except Refused as error:
        require(error.why == why, f"{name}: expected '{why}', got '{error.why}'")
    else:
        require(False, f"{name}: expected '{why}', but the file was accepted")


def flip(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def main() -> None:
    with tarfile.open(FIXTURE) as archive:
        files = {m.name: file.read() for m in archive if (file := archive.extractfile(m))}
    key, setup = read_key(files.pop("backup.key").decode()), files.pop("opaque.setup")
    opened = {}
    for path, data in files.items():
        name = path.removeprefix("backup/")
        header, records = read_file(name, data, key, setup)
        match = re.fullmatch(NAMES[header.content], name)
        if match is None:
            raise Refused("name", f"{name} does not match its content")
        checks: Any = (check_state, check_changes, check_pack)
        checks[header.content](header, records, *map(int, match.groups()))
        opened[header.content] = header, records

        altered = flip(data, len(data) // 2)
        rejected("checksum", name, data[:-1], key, setup)
        rejected("checksum", name, altered, key, setup)
        rejected("file MAC", name, altered[:-64] + blake3(altered[:-64]).digest() + data[-32:], key, setup)
        rejected("name", name.replace("/1", "/2", 1), data, key, setup)
        rejected("header MAC", name, data, key, flip(setup, len(setup) - 128))
        # Without its end (4 + 72 bytes), a file is rejected even if the checksum and MACs are valid.
        cut = data[: -64 - 76]
        checksum = blake3(cut).digest()
        rejected("encoding", name, cut + checksum + mac(setup, 2, checksum), key, setup)

    require(len(files) == len(opened) == 3, "one file of each content")
    (state, rows), (changes, entries), (pack, chunks) = (opened[content] for content in range(3))
    require(state.cluster == changes.cluster == pack.cluster, "cluster")
    require(int(changes.name.split("-")[1]) <= state.point.log.index < changes.point.log.index, "chain")
    # The fixture's chunk was written after the state, so its id is in a manifest page in the changes.
    metadata = b"".join(rows + entries)
    slots = [blake3(chunk).digest() + struct.pack("<I", len(chunk)) for chunk in chunks]
    require(slots and all(slot in metadata for slot in slots), "chunk id")
    print(f"{len(files)} backup files verified")


if __name__ == "__main__":
    main()

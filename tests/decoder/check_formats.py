"""Recomputes the vectors of crates/model/testdata from docs/formats, with the parts of decode.py.

    python check_formats.py
"""

import base64
import hashlib
import json
import pathlib
import sys

from blake3 import blake3

import decode as d

TESTDATA = pathlib.Path(__file__).resolve().parents[2] / "crates/model/testdata"
FILE = json.loads((TESTDATA / "coffer_v1_formats.json").read_text(encoding="utf-8"))
CLUSTER = bytes.fromhex(FILE["cluster_id"])
VECTORS = {(v["page"], v["name"]): v for v in FILE["vectors"]}
checked = 0


def check(what, found, expected):
    global checked
    checked += 1
    if found != expected:
        sys.exit(f"{what}: {found!r} is not {expected!r}")


def refused(what, attempt):
    try:
        attempt()
    except d.Refused:
        check(what, True, True)
    else:
        sys.exit(f"{what} was not refused")


def of(page, *parts):
    return [v for (p, name), v in VECTORS.items() if p == page and name.startswith(parts)]


def raw(vector, field="encoding"):
    return bytes.fromhex(vector[field])


# Names.
names = VECTORS["ids-and-names.md", "file names"]
for name in names["accepted"]:
    check(name, d.check_file_name(bytes.fromhex(name)).encode().hex(), name)
for name in names["refused"]:
    refused(name, lambda: d.check_file_name(bytes.fromhex(name)))
names = VECTORS["ids-and-names.md", "user names"]
encoded = lambda name: len(name.encode()).to_bytes(4, "little") + name.encode()
for name in names["accepted"]:
    check(name, d.decode(encoded(name), d.user_name), name)
for name in names["refused"]:
    refused(name, lambda: d.decode(encoded(name), d.user_name))
chunk = VECTORS["ids-and-names.md", "chunk id"]
check("chunk id", blake3(raw(chunk, "bytes")).hexdigest(), chunk["chunk_id"])
hashed = VECTORS["ids-and-names.md", "payload hash"]
check("payload hash", d.H("coffer/v1/payload", raw(hashed, "bytes")).hex(), hashed["hash"])

# Leaves: decoded to the last byte, and their hashes, first and after another.
kinds = {
    "entry": "entry",
    "entry, moved": "entry",
    "head": "head",
    "attributes": "attrs",
    "vault": "vault",
    "user": "user",
    "session": "session",
    "staged": "staged",
    "sealed session": "sealed session",
    "access": "access",
    "access, under a new key": "access",
    "entry, of a later key": "entry",
    "entry, of the root of a vault": "entry",
}
for name, kind in kinds.items():
    key, leaf = (raw(VECTORS["objects.md", f"{of}: {name}"]) for of in ("object", "leaf"))
    object_number, read_key, leaf_number, read_leaf = d.KINDS[kind]
    check(name, (key[0], leaf[0]), (object_number, leaf_number))
    changed = d.Change(
        kind, d.decode(key[1:], read_key), None, d.decode(leaf[1:], read_leaf), key[1:], leaf[1:]
    )
    vector = VECTORS["objects.md", f"leaf: {name}"]
    check(name, d.leaf_hash(CLUSTER, changed).hex(), vector["leaf_hash_first"])
    changed = changed._replace(expected=b"\xf0" * 32)
    check(name, d.leaf_hash(CLUSTER, changed).hex(), vector["leaf_hash_after_f0"])

# Access lists: the records name them by their payload hashes; there is one key for each member, and none after their time.
access = [
    d.decode(raw(VECTORS["objects.md", f"leaf: {name}"])[1:], d.ACCESS)
    for name in ("access", "access, under a new key")
]
listed = VECTORS["objects.md", "list of members"]
principals = [it.principal for it in d.decode(raw(listed), d.many(d.LISTED))]
check("order of members", principals, sorted(set(principals)))
keys = [VECTORS["objects.md", f"list of keys{when}"] for when in ("", ", after somebody's time")]
for record, sealed, lengths in zip(access, keys, ([112, 112], [112, 0])):
    hashed = [d.H("coffer/v1/payload", raw(vector)) for vector in (listed, sealed)]
    check(sealed["name"], hashed, [record.members, record.keys])
    found = [(it.epoch, len(it.sealed)) for it in d.decode(raw(sealed), d.many(d.LISTED_KEY))]
    check(sealed["name"], found, [(0, length) for length in lengths])
for vector in of("objects.md", "wrap: "):
    generation, sealed = d.key_in_wrap(raw(vector, "wrap"))
    check(vector["name"], (generation, sealed.hex()), (vector["generation"], vector["sealed"]))
root = raw(VECTORS["objects.md", "leaf: entry, of the root of a vault"])
refused("the root of a vault", lambda: d.key_in_wrap(d.decode(root[1:], d.ENTRY).wrap))

# Ops: decoded, with the hashes of what they set; nothing shorter or longer decodes.
for vector in of("ops.md", "op: "):
    _, changes = d.decode(raw(vector), d.op)
    hashes = [d.leaf_hash(CLUSTER, changed).hex() for changed in changes]
    check(vector["name"], hashes, vector["leaf_hashes"])
    refused(vector["name"], lambda: d.decode(raw(vector) + b"\0", d.op))
    refused(vector["name"], lambda: d.decode(raw(vector)[:-1], d.op))
revoked = raw(VECTORS["objects.md", "list of members, one revoked"])
check("revoked member", [it.until for it in d.decode(revoked, d.many(d.LISTED))], [None, 0])
verb, (changed,) = d.decode(raw(VECTORS["ops.md", "op: revoke"]), d.op)
found = (verb, changed.leaf.members, changed.leaf.keys)
check("revoke", found, ("revoke", d.H("coffer/v1/payload", revoked), access[0].keys))

# Retention: a step is an age and then an interval, and the ops name the home.
HOUR_MS, DAY_MS = 3_600_000, 86_400_000
DAILY_FOR_A_YEAR, WEEKLY_FOREVER = (365 * DAY_MS, DAY_MS), (2**64 - 1, 7 * DAY_MS)
steps = lambda rule: [(step.age_ms, step.every_ms) for step in rule]


def variant(page, name, number, read, skip=0):
    """The fields of a choice that begins `skip` bytes into a vector and fills the rest of it."""
    data = raw(VECTORS[page, name])[skip:]
    check(name, data[0], number)
    return d.decode(data[1:], read)


home = d.decode(raw(VECTORS["ops.md", "op: register"]), d.op)[1][1].key
found = variant("ops.md", "op: set retention", 22, d.SET_RETENTION)
check("set retention", (found.directory, steps(found.rule)), (home, [DAILY_FOR_A_YEAR, WEEKLY_FOREVER]))
found = variant("ops.md", "op: request purge", 23, d.REQUEST_PURGE)
check("its target", (found.target.directory, found.target.tag is not None), (home, True))
check("its parts", (found.trash, found.versions), (True, False))
found = variant("ops.md", "op: cancel purge", 24, d.PURGE_TARGET)
check("cancel purge", (found.directory, found.tag), (home, None))
check("purge hold", variant("orders.md", "order: purge hold", 4, d.R.u64, skip=8), HOUR_MS)
found = variant("orders.md", "order: default rule", 5, d.opt(d.RULE), skip=8)
check("default rule", steps(found), [DAILY_FOR_A_YEAR])
OP_PLACE = d.record("OpPlace", sequence=d.R.u64, number=d.R.u16)
history_record = lambda reader: (d.R.u64, OP_PLACE, d.R.id)[reader.choice(3)](reader)
variant("log.md", "system op: prune", 10, d.record("Prune", inode=d.R.id, records=d.many(history_record)))
variant("log.md", "system op: collect", 11, d.R.id)
variant("log.md", "system op: finish purge", 12, d.record("FinishPurge", home=d.R.id, request=OP_PLACE))

# Signatures, all of them, and none under another domain.
for (_, name), vector in VECTORS.items():
    if "signed_bytes" in vector:
        message, key, signature = (raw(vector, f) for f in ("signed_bytes", "public_key", "signature"))
        domain, rest = message.split(b"\0", 1)
        check(name, rest[:32], CLUSTER)
        d.verify(key, domain.decode(), CLUSTER, rest[32:], signature)
        refused(name, lambda: d.verify(key, "coffer/v1/sign/process", CLUSTER, rest[32:], signature))

# Headers, op trees and paths.
def tree(leaves):
    if len(leaves) == 1:
        return leaves[0]
    split = 1 << (len(leaves) - 1).bit_length() - 1
    return d.tree_node(tree(leaves[:split]), tree(leaves[split:]))


for vector in of("bundles.md", "header, "):
    header = d.decode(raw(vector), d.HEADER)
    leaves = [bytes.fromhex(leaf) for leaf in vector["op_leaves"]]
    check(vector["name"], (len(leaves), tree(leaves)), (header.ops, header.ops_root))
    for index, path in enumerate(vector["op_paths"]):
        path = [bytes.fromhex(sibling) for sibling in path]
        d.verify_inclusion(index, header.ops, leaves[index], path, header.ops_root)
        wrong = leaves[index - 1]
        refused(
            vector["name"],
            lambda: d.verify_inclusion(index, header.ops, wrong, path, header.ops_root),
        )
proof = VECTORS["bundles.md", "op proof"]
check("op proof", d.verify_op(CLUSTER, raw(proof))[1], "rename")
submission = VECTORS["bundles.md", "submission"]
hashed = d.H("coffer/v1/submission", raw(submission)).hex()
check("submission", hashed, submission["submission_hash"])

# Manifests.
for slots, levels in VECTORS["manifests.md", "heights"]["slots_and_height"]:
    check(f"height of {slots}", d.height(slots), levels)
for vector in of("manifests.md", "manifest: "):
    pages = {bytes.fromhex(name): bytes.fromhex(data) for name, data in vector["pages"].items()}
    for name, data in pages.items():
        check(vector["name"], d.H("coffer/v1/manifest-page", data), name)
    shape = d.namedtuple("Shape", "slots root")
    root = vector["root"] and bytes.fromhex(vector["root"])
    found = d.read_manifest(shape(vector["slots"], root), pages)
    if vector["chunks"] == "dense":
        expected = [(n, blake3(n.to_bytes(8, "little")).digest()) for n in range(vector["slots"])]
        check(vector["name"], [(n, slot.chunk) for n, slot in found], expected)
    else:
        expected = [(n, bytes.fromhex(slot)[1:]) for n, slot in vector["chunks"]]
        check(vector["name"], [(n, slot.raw) for n, slot in found], expected)
for vector in of("manifests.md", "refused: "):
    refused(vector["name"], lambda: d.decode(raw(vector, "page_bytes"), d.page))

# The log: leaves, and the frontier's root as the tree's.
leaves = []
for number in range(4):
    (vector,) = of("log.md", f"log entry {number}: ")
    leaves.append(hashlib.sha256(b"\0" + raw(vector)).digest())
    check(vector["name"], leaves[-1].hex(), vector["leaf"])
    frontier = VECTORS["log.md", f"frontier of {number + 1} entries"]
    check(frontier["name"], tree(leaves).hex(), frontier["root"])

# The cluster id, a certificate's name, a receipt's place, a chunk's place.
descriptor = VECTORS["descriptor.md", "descriptor"]
check("cluster id", d.H("coffer/v1/descriptor", raw(descriptor)), CLUSTER)
# What changes a cluster: the next descriptor names the hash of the one before, an invite its secret's.
following = VECTORS["descriptor.md", "next descriptor"]
start = d.Reader(raw(following))
check("next descriptor", (start.u16(), start.u64(), start.option(start.hash)), (1, 1, CLUSTER))
check("its hash", d.H("coffer/v1/descriptor", raw(following)).hex(), following["hash"])
# A lost volume is replaced by the policy: one id and one key change, and the token is known by its hash.
token = VECTORS["descriptor.md", "join token"]
hashed = d.H("coffer/v1/join-token", raw(token, "key"))
check("join token", hashed.hex(), token["hash"])
policy = raw(VECTORS["descriptor.md", "descriptor with a policy"])
check("descriptor with a policy", hashed in policy, True)
replaced = raw(VECTORS["descriptor.md", "replacement of a node"])
start = d.Reader(replaced)
former = d.H("coffer/v1/descriptor", policy)
check("replacement of a node", (start.u16(), start.u64(), start.option(start.hash)), (1, 3, former))
changed = [at for at, (old, new) in enumerate(zip(policy, replaced)) if old != new and at > 43]
check("its one seat", (len(policy), changed[-1] - changed[0] < 48), (len(replaced), True))
signed = d.Reader(raw(VECTORS["layout.md", "layout with a replacement, as it travels"], "value"))
base, _, pairs = signed.bytes(), signed.take(64), signed.list(lambda: (signed.id(), signed.id()))
check("layout with a replacement", base, raw(VECTORS["layout.md", "next layout"]))
check("whom it replaces", pairs, [(b"\x51" * 16, b"\x54" * 16)])
proof = d.Reader(raw(VECTORS["layout.md", "proof of a share"]))
check("proof of a share", (proof.id(), proof.u64(), proof.u64()), (b"\x53" * 16, 2, 7))
release = d.Reader(raw(VECTORS["layout.md", "release"]))
release.u64(), release.id(), release.u64()
chunks = release.list(release.hash)
check("release", chunks, sorted(set(chunks)))
secret = VECTORS["orders.md", "secret of the invite"]
hashed = d.H("coffer/v1/payload", raw(secret, "secret"))
check("secret of the invite", hashed.hex(), secret["payload_hash"])
invite = d.Reader(raw(VECTORS["orders.md", "order: invite"]))
check("order: invite", (invite.u64(), invite.u8(), invite.hash()), (5, 2, hashed))
for number, name in enumerate(["suspend", "resume"], 6):
    user = d.Reader(raw(VECTORS["orders.md", f"order: {name}"]))
    found = (user.u64(), user.u8(), user.id(), user.bool())
    check(f"order: {name}", found, (number, 3, b"\xa1" * 16, name == "suspend"))
for number, name in enumerate(
    [
        "core version",
        "next descriptor",
        "next layout",
        "share proof",
        "order",
        "purge",
        "take over",
    ],
    3,
):
    check(name, raw(VECTORS["log.md", f"system op: {name}"])[0], number)
certificate = VECTORS["sessions.md", "certificate"]
hashed = d.H("coffer/v1/session-certificate", raw(certificate)).hex()
check("certificate", hashed, certificate["certificate_hash"])
held = [raw(vector) for vector in of("receipts.md", "held ")]
flush = raw(VECTORS["receipts.md", "flush"])
check("flush", tree([d.tree_leaf(content) for content in held]), flush[16:48])
layout = d.Reader(raw(VECTORS["layout.md", "layout"]))
version, bits, replicas = layout.u64(), layout.u8(), layout.u8()
nodes, table = layout.list(layout.id), layout.list(layout.u16)
check("layout", (version, len(table)), (1, replicas << bits))
placement = VECTORS["layout.md", "placement"]
partition = int.from_bytes(bytes.fromhex(placement["chunk"])[:2], "big") >> (16 - bits)
check("partition", partition, placement["partition"])
row = table[partition * replicas : (partition + 1) * replicas]
check("holders", [nodes[index].hex() for index in row], placement["holders"])

# Signed answers: a request, a refusal, and a statement about the request and a response.
REQUEST = d.record(
    "Request", nonce=d.R.id, session=d.opt(d.R.hash), since=d.R.u64, method=d.upto(5), message=d.R.hash
)
REFUSAL = d.record(
    "Refusal",
    code=lambda reader: int.from_bytes(reader.take(4), "little", signed=True),
    reason=d.R.text,
    facts=d.many(lambda reader: (reader.text(), reader.text())),
)
LOGGED = d.record("Logged", size=d.R.u64, digest=d.R.hash)
STATEMENT = d.record(
    "Statement",
    member=d.R.u64,
    descriptor=d.R.u64,
    format=d.R.u32,
    unchecked_from=d.opt(d.R.u64),
    head=d.record("LogHead", timeline=d.R.u64, size=d.R.u64, root=d.R.hash),
    request=d.R.hash,
    answer=d.R.hash,
    logged=d.opt(LOGGED),
)

vector = VECTORS["answers.md", "request"]
request, message = d.decode(raw(vector), REQUEST), raw(vector, "message")
found = (request.session.hex(), request.since, request.method, request.message)
check("request", found, (certificate["certificate_hash"], 3, 3, d.H("coffer/v1/request-message", message)))
request_hash = d.H("coffer/v1/request", request.raw)
check("request hash", request_hash.hex(), vector["hash"])
vector = VECTORS["answers.md", "refusal"]
refusal = d.decode(raw(vector), REFUSAL)
check("refusal", (refusal.code, refusal.reason, refusal.facts), (9, "NO_HISTORY", [("since", "4")]))
check("refusal hash", d.H("coffer/v1/refusal", refusal.raw).hex(), vector["hash"])
vector = VECTORS["answers.md", "statement"]
statement = d.decode(raw(vector), STATEMENT)
head = statement.head
found = (statement.descriptor, statement.format, statement.unchecked_from, head.timeline, head.size, head.root)
check("statement", found, (1, 1, statement.member + 1, 0, 5, d.tree_leaf(b"log")))
found = (statement.request, statement.answer)
check("its hashes", found, (request_hash, d.H("coffer/v1/answer", raw(vector, "response"))))
digest = d.H("coffer/v1/logged", b"\xa1" * 16 + b"\x08" * 16 + raw(VECTORS["bundles.md", "outcomes"]))
check("its log entry", (statement.logged.size, statement.logged.digest), (5, digest))
vector = VECTORS["answers.md", "signature of the statement"]
key, signature = raw(vector, "public_key"), raw(vector, "signature")
d.verify(key, "coffer/v1/sign/answer", CLUSTER, statement.raw, signature)


# A check with every subject, and every verdict.
def one_of(*variants):
    """A choice, as a tuple of the variant's number and its fields."""

    def read(reader):
        number = reader.choice(len(variants))
        return (number, *(field(reader) for field in variants[number]))

    return read


SIGNATURE = lambda reader: reader.take(64)
CLAIM = d.record("Claim", statement=STATEMENT, signature=SIGNATURE, subject=one_of([], [], [REQUEST, d.R.bytes]))
VERDICT = one_of([], [], [d.R.hash, SIGNATURE], [d.opt(LOGGED)], [d.R.hash, d.R.u64, d.opt(d.R.hash)])
claims = d.decode(raw(VECTORS["answers.md", "check"]), d.many(CLAIM))
expected = [(statement, signature, subject) for subject in [(0,), (1,), (2, request, message)]]
check("check", [(it.statement, it.signature, it.subject) for it in claims], expected)
verdicts = d.decode(raw(VECTORS["answers.md", "verdicts"]), d.many(VERDICT))
cosignature = verdicts[2][-1]
expected = [(0,), (1,), (2, head.root, cosignature), (3, statement.logged), (4, head.root, 250, statement.answer)]
check("verdicts", verdicts, expected)

# The checkpoint of that head, with the signature from the verdict.
b64 = lambda data: base64.b64encode(data).decode()
origin = f"coffer/{CLUSTER.hex()}/{head.timeline}"
text = f"{origin}\n{head.size}\n{b64(head.root)}\n"
d.verify_message(key, text.encode(), cosignature, "checkpoint")
typed_key = b"\x01" + key
key_id = hashlib.sha256(origin.encode() + b"\n" + typed_key).digest()[:4]
vector = VECTORS["answers.md", "checkpoint"]
check("note", f"{text}\n\u2014 {origin} {b64(key_id + cosignature)}\n", vector["note"])
check("verifier key", f"{origin}+{key_id.hex()}+{b64(typed_key)}", vector["verifier_key"])

# Which signatures count, the strange ones included.
decisions = (TESTDATA / "cctv_ed25519_decisions.txt").read_text().splitlines()
for number, case in enumerate(json.loads((TESTDATA / "cctv_ed25519.json").read_text())):
    key, signature = bytes.fromhex(case["key"]), bytes.fromhex(case["sig"])
    try:
        d.verify_message(key, case["msg"].encode(), signature, "edge case")
        decision = "accept"
    except d.Refused:
        decision = "reject"
    check("edge case", f"{number} {decision}", decisions[number])

print(f"{checked} values as the documents say")

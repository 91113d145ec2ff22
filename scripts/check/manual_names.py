"""Finds names in the Markdown pages that do not exist. Part of scripts/check/test-manual.

Commands and flags are checked against the program. Configuration keys, metrics, chart values, make
targets and other identifiers are checked against the sources, and paths and links against the files.
"""

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
SPAN = re.compile(r"`([^`]+)`")
LINK = re.compile(r"\]\(([^)\s]+)\)")
# An invocation of the program, up to the end of the shell command.
INVOCATION = re.compile(
    r"(?:^|[$|;&(] *|-- |\b[A-Z_]+=\S+ +|(?:bin|debug|release|dist)/)coffer +([^|;&()#<>\n]*)", re.MULTILINE
)
FLAG = re.compile(r"--[a-z][a-z0-9-]*|-[a-zA-Z]")
# Inline code that only looks like our names: those of other software, and the subject of an audit event.
FOREIGN = {
    "--enable-ssl-passthrough",
    "--no-default-features",
    "--profile",
    "--read-only",
    "--values",
    "backup.key",
    "AWS_CHECKSUM_ALGORITHM",
    "HTTPS_PROXY",
    "OTEL_EXPORTER_OTLP_HEADERS",
    "OTEL_RESOURCE_ATTRIBUTES",
    "OTEL_TRACES_SAMPLER",
    "du",
    "user alice",
}
SHELL_LANGUAGES = {"sh", "bash", "console", "ini", "text", ""}


@dataclass
class Command:
    """A command of the program. `flags` maps each flag to whether it takes a value."""

    flags: dict[str, bool] = field(default_factory=dict)
    subcommands: dict[str, "Command"] = field(default_factory=dict)


class CommandLine:
    """The program's commands and flags, read from its bash completion script."""

    def __init__(self, program: Path) -> None:
        self.program = program
        script = self.run("completion", "bash").stdout
        commands = {}
        for name, words, cases in re.findall(r'(\w+)\)\n +opts="(.*?)"\n(.*?)esac', script, re.DOTALL):
            flags = {word: f" {word})" in cases for word in words.split() if word.startswith("-")}
            commands[name] = Command(flags)
        for parent, word, child in re.findall(r'(\w+),([\w-]+)\)\n +cmd="(\w+)"', script):
            commands[parent].subcommands[word] = commands[child]
        self.root = commands["coffer"]
        self.flags = {flag for command in commands.values() for flag in command.flags}

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.program, *arguments], env={}, capture_output=True, text=True, check=False)

    def accepts(self, *words: str) -> bool:
        """Asks the parser, which also knows the hidden aliases that completion omits."""
        result = self.run(*words, "--help")
        return result.returncode == 0 or "a value is required" in result.stderr

    def unknown(self, arguments: str) -> Iterator[str]:
        command, path = self.root, list[str]()
        words = iter(re.findall(r"""(?:"[^"]*"|'[^']*'|\S)+""", arguments))
        for word in words:
            flag = word.partition("=")[0]
            if FLAG.fullmatch(flag):
                if flag not in command.flags and not self.accepts(*path, flag):
                    yield f"`{' '.join(['coffer', *path])}` has no flag {flag}"
                if command.flags.get(word):
                    next(words, None)
            elif word in command.subcommands:
                command = command.subcommands[word]
                path.append(word)
            elif command.subcommands:
                # Anything else is a placeholder, such as COMMAND.
                if re.fullmatch(r"[a-z][a-z-]*", word) and not self.accepts(*path, word):
                    yield f"no command `{' '.join(['coffer', *path, word])}`"
                return


class Repository:
    """The names that the sources define."""

    def __init__(self, root: Path) -> None:
        self.root = root
        git = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        listed = subprocess.run(git, cwd=root, capture_output=True, text=True, check=True).stdout
        self.files = sorted({name for name in listed.split("\0") if (root / name).is_file()})
        self.directories = {name.partition("/")[0] for name in self.files if "/" in name}
        self.base_names = {Path(name).name for name in self.files}
        sources = {
            name: (root / name).read_text(errors="replace")
            for name in self.files
            if not name.endswith(".md") and not name.startswith("docs/") and "/testdata/" not in name
        }
        self.words = {word for text in sources.values() for word in re.findall(r"\w+", text)}
        production = [
            text.partition("#[cfg(test)]\nmod tests {")[0]
            for name, text in sources.items()
            if name.endswith(".rs") and "test" not in name
        ]
        self.literals = {word for text in production for word in re.findall(r'"([\w.]+)"', text)}
        readers = "".join(text for text in production if "&Reader<'_>" in text)
        readers = re.sub(r"//.*", "", readers)
        self.keys = set(re.findall(r'\w\(\s*(?:\w+, )?"([a-z_]+)"', readers))
        self.tables = set(re.findall(r'table\(\s*"([a-z_]+)"', readers))
        self.chart_values = set(yaml_keys(sources["deploy/helm/coffer/values.yaml"]))
        self.make_targets = set(re.findall(r"^([\w-]+):", sources["Makefile"], re.MULTILINE))

    def has_key(self, key: str) -> bool:
        *tables, name = key.split(".")
        return name in self.keys and self.tables.issuperset(tables)

    def has_chart_value(self, key: str) -> bool:
        """Pages may omit leading levels of a value. The names of labels are the user's own."""
        key = re.sub(r"(?<=\.labels)\..*", "", key)
        return any(f".{value}".endswith(f".{key}") for value in self.chart_values)


def yaml_keys(text: str) -> Iterator[str]:
    """The dotted keys of a YAML mapping that is indented by two spaces."""
    path: list[str] = []
    for indent, key in re.findall(r"^( *)(\w+):", text, re.MULTILINE):
        path[len(indent) // 2 :] = [key]
        yield ".".join(path)


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ (.*)", FENCE.sub("", page.read_text()), re.MULTILINE):
        slug = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
        anchor, repeats = slug, 0
        while anchor in found:
            repeats += 1
            anchor = f"{slug}-{repeats}"
        found.add(anchor)
    return found


class Checker:
    """Each method yields a message for every unknown name in its piece of a page."""

    def __init__(self, root: Path, program: Path) -> None:
        self.repository = Repository(root)
        self.command_line = CommandLine(program)
        self.pages = [name for name in self.repository.files if name.endswith(".md")]

    def mistakes(self) -> Iterator[str]:
        for name in self.pages:
            page = self.repository.root / name
            text = page.read_text()
            prose = FENCE.sub(lambda block: "\n" * block[0].count("\n"), text)
            pieces = [(it, self.block(it[2], it[3])) for it in FENCE.finditer(text)]
            pieces += [(it, self.span(" ".join(it[1].split()))) for it in SPAN.finditer(prose)]
            without_spans = SPAN.sub(lambda span: "\n" * span[0].count("\n"), prose)
            pieces += [(it, self.link(page, it[1])) for it in LINK.finditer(without_spans)]
            for match, messages in pieces:
                line = match.string.count("\n", 0, match.start()) + 1
                yield from (f"{name}:{line}: {message}" for message in messages)

    def link(self, page: Path, link: str) -> Iterator[str]:
        if re.match(r"[a-z]+:", link):
            return
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists():
            yield f"no file for the link {link}"
        elif anchor and target.suffix == ".md" and anchor not in anchors(target):
            yield f"no heading for the link {link}"

    def block(self, language: str, text: str) -> Iterator[str]:
        if language == "toml":
            table = ""
            for header, key in re.findall(r"^ *(?:\[([\w.]+)\]|([\w.]+) *=)", text, re.MULTILINE):
                table = f"{header}." if header else table
                yield from self.key(header or table + key)
        elif language in SHELL_LANGUAGES:
            lines = [line.strip() for line in text.replace("\\\n", " ").splitlines()]
            if language == "console":
                lines = [line for line in lines if line.startswith("$ ")]
            yield from self.shell("\n".join(lines))

    def key(self, key: str) -> Iterator[str]:
        if not self.repository.has_key(key):
            yield f"no configuration key {key}"

    def shell(self, text: str) -> Iterator[str]:
        repository = self.repository
        # A lookahead, because a command may contain another: "$(coffer …)".
        for arguments in re.findall(f"(?={INVOCATION.pattern})", text, re.MULTILINE):
            yield from self.command_line.unknown(arguments)
        for target in re.findall(r"^make ([a-z][\w-]*)", text, re.MULTILINE):
            if target not in repository.make_targets:
                yield f"no make target {target}"
        for value in re.findall(r"--set '?([\w.]+)=", text):
            if not repository.has_chart_value(value):
                yield f"no chart value {value}"
        for variable in re.findall(r"\bCOFFER_\w+", text):
            prefix, *key = variable.split("__")
            if prefix not in repository.words:
                yield f"no environment variable {prefix}"
            elif key:
                yield from self.key(".".join(key).lower())
        for path, first in re.findall(r"(?<![^\s=])(?:\./)?(([\w-]+)/[\w./-]*)(?!\S)", text):
            if first in repository.directories and not (repository.root / path).exists():
                yield f"no file {path}"

    def span(self, span: str) -> Iterator[str]:
        yield from self.shell(span)
        first, _, rest = span.partition(" ")
        if FOREIGN & {first, span}:
            return
        command = self.command_line.root.subcommands.get(first)
        if command and (rest.startswith("-") or command.subcommands and " " not in rest):
            yield from self.command_line.unknown(span)
        elif first.startswith("--") and FLAG.fullmatch(first):
            if first not in self.command_line.flags and not self.command_line.accepts(first):
                yield f"no command has the flag {first}"
        elif setting := re.fullmatch(r'([a-z_.]+) = ["\[].*|\[([a-z_]+)\]', span):
            yield from self.key(setting[1] or setting[2])
        elif name := re.fullmatch(r"([\w.]+)(\{.*\})?", span):
            yield from self.identifier(name[1])

    def identifier(self, name: str) -> Iterator[str]:
        repository = self.repository
        first = name.partition(".")[0]
        if re.fullmatch(r"\w+\.(rs|py|go|js|proto|md)", name):
            if name not in repository.base_names:
                yield f"no file {name}"
        elif re.fullmatch(r"(coffer|grpc_server)_[a-z_]+", name):
            if not {name, re.sub(r"_(bucket|sum|count)$", "", name)} & repository.literals:
                yield f"no metric {name}"
        elif "." in name and (first in repository.tables or first in repository.chart_values):
            if not (repository.has_key(name) or repository.has_chart_value(name) or name in repository.literals):
                yield f"no configuration key or chart value {name}"
        elif re.fullmatch(r"[a-z]+(_[a-z]+)+|[A-Z]+(_[A-Z]+)+", name) and name not in repository.words:
            # A key, field, constant or reason code: the page does not say which.
            yield f"no source file has the name {name}"

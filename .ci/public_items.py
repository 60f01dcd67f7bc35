"""Compares the public items of a release with today's, by reading the sources.

It knows items by their public paths, with their methods, fields, variants and required trait methods. It does not know types, or
what macros generate.
"""
import re
from functools import cache, cached_property
from importlib.machinery import SourceFileLoader
from pathlib import Path

from outside_workspace import ROOT

Module = tuple[str, ...]
modules = SourceFileLoader("check_modules", str(ROOT / ".ci/check-modules")).load_module()
WORDS = r"(?:async |const |unsafe )*"
ITEM = re.compile(rf"(pub )?{WORDS}(fn|struct|enum|union|trait|type|static|const|mod|impl)\b\s*(?:<[^{{;]*?>\s*)?(?:mut )?(\w*)")


def flat(code: str) -> str:
    """The code with everything inside of brackets blanked, so that only the outermost level is seen."""
    depth, out = 0, []
    for char in code:
        depth -= char in ")]}"
        out.append(char if depth == 0 or char == "\n" else " ")
        depth += char in "([{"
    return "".join(out)


def body(code: str, outer: str, start: int) -> str:
    """What stands in the braces that follow `start`, if any do before the item ends."""
    end = re.compile(r"[;{]").search(outer, start)
    return code[end.end() : outer.index("}", end.end())] if end and end[0] == "{" else ""


def members(kind: str, inside: str) -> set[str]:
    outer = flat(inside)
    if kind == "struct":
        return set(re.findall(r"\bpub (\w+)\s*:", outer))
    if kind == "enum":
        return set(re.findall(r"(?:^|,)\s*(?:#\[\s*\]\s*)*(\w+)", outer))
    if kind == "trait":
        demanded = re.findall(rf"{WORDS}fn (\w+)[^;{{}}]*;", outer)
        return set(re.findall(r"\b(?:fn|type|const) (\w+)", outer)) | {f"{name} (demanded)" for name in demanded}
    passed_on = {name for use in re.findall(r"\bpub use ([^;]+);", inside) for _, name in modules.uses(use)}
    return set(re.findall(rf"\bpub {WORDS}(?:fn )?(\w+)", outer)) | passed_on


class Api:
    def __init__(self, source: Path) -> None:
        self.source = source
        self.code: dict[Module, str] = modules.Crate(source).code
        self.members: dict[str, set[str]] = {}
        self.items: dict[Module, dict[str, str]] = {module: {} for module in self.code}
        aliases = []
        for module, code in self.code.items():
            code = re.sub(r"'(?:\\.|[^\\'])'", "' '", code)
            outer = flat(code)
            aliases += re.findall(r"\bpub type (\w+)[^=;]*=\s*(?:\w+::)*(\w+)", outer)
            for found in ITEM.finditer(outer):
                public, kind, name = found.groups()
                inside = body(code, outer, found.start())
                if kind == "impl":
                    header = re.compile(r"[;{]").split(outer[found.start() :], maxsplit=1)[0]
                    if " for " in header:
                        continue
                    name = re.sub(r"^impl\s*(?:<.*?>\s)?\s*", "", header, flags=re.DOTALL).strip()
                    name = re.split(r"[<\s]", name)[0].split("::")[-1]
                elif public:
                    self.items[module][name] = kind
                self.members.setdefault(name, set()).update(members(kind, inside))
        for alias, target in aliases:
            self.members[alias].update(self.members.get(target, ()))

    @cached_property
    def paths(self) -> dict[str, str]:
        """All public paths of the crate, each with the name of its item."""
        # A private module may re-export a type of another crate, and so provide its members.
        for use in re.findall(r"\bpub use (pontoon_[^;]+);", "".join(self.code.values())):
            for path, name in modules.uses(use):
                self.of_other_crate(path[:-1] if name == "*" else path)
        return self.public()

    def of_other_crate(self, path: list[str]) -> dict[str, str]:
        """The public paths at and below `path`, if that leads into another crate of the workspace. They are relative to `path`.

        The members of their items count as this crate's.
        """
        home = self.source.parents[1] / path[0].removeprefix("pontoon_").replace("_", "-") / "src"
        if not path[0].startswith("pontoon_") or not home.is_dir():
            return {}
        other, found = read(home), {}
        for public, item in other.paths.items():
            if (parts := public.split("::"))[: len(path) - 1] == path[1:]:
                found["::".join(parts[len(path) - 1 :])] = item
                self.members.setdefault(item, set()).update(other.members.get(item, ()))
        return found

    def public(self, module: Module = (), seen: tuple[Module, ...] = ()) -> dict[str, str]:
        """Public paths below a module, each with the name of its item."""
        found: dict[str, str] = {}
        if module in seen or module not in self.code:
            return found
        for name, kind in self.items[module].items():
            found[name] = name
            if kind == "mod":
                inner = self.public((*module, name), (*seen, module))
                found.update({f"{name}::{path}": item for path, item in inner.items()})
        for use in re.finditer(r"\bpub use ([^;]+);", self.code[module]):
            for path, name in modules.uses(use[1]):
                target = (*module, *path[:-1]) if path[0] not in ("crate", "self") else tuple(path[1:-1])
                if name == "*":
                    found.update(self.of_other_crate(path[:-1]))
                    found.update(self.public(target, (*seen, module)))
                    continue
                inner = self.of_other_crate(path) or self.public((*target, path[-1]), (*seen, module))
                found[name] = inner.pop("", path[-1])
                found.update({f"{name}::{path}": item for path, item in inner.items()})
        return found


@cache
def read(source: Path) -> Api:
    return Api(source)


def api(source: Path) -> set[str]:
    crate = read(source)
    found = set()
    for path, item in crate.paths.items():
        found.add(path)
        found.update(f"{path}::{member}" for member in crate.members.get(item, ()))
    return found


def compare(release: Path, crates: list[str]) -> bool:
    """Prints each item that the release in this directory has and today's crates lack. Returns whether there is none."""
    missing = compared = 0
    for crate in crates:
        before, now = (api(root / "crates" / crate / "src") for root in (release, ROOT))
        compared += len(before)
        is_demanded = re.compile(r" \(demanded\)$").search
        gone = {path for path in before - now if not is_demanded(path)}
        new = {path for path in now - before if is_demanded(path) and path.rpartition("::")[0] in before}
        missing += len(gone) + len(new)
        for path in sorted(gone):
            print(f"pontoon-{crate}: {path} is gone")
        for path in sorted(new):
            print(f"pontoon-{crate}: {path} is new, and no implementation has it")
    print(f"{release.name}: {compared} public names, {missing} of them broken")
    return missing == 0

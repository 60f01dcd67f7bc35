"""Checks what a comparison of sources cannot see: changed types, signatures, trait implementations and Cargo features.

Each released crate becomes a package without a library. It keeps its examples, integration tests and dependencies, and depends on
today's version of itself. Unit tests are left out, because they use private items.
"""
import json
import shutil
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path
from typing import Any

import outside_workspace
from outside_workspace import ROOT

Table = dict[str, Any]
Releases = dict[Path, list[str]]
"""The directory of each release, with its library crates."""


def crate_directory(root: Path, package: str) -> Path:
    return root / "proto" if package == "pontoon-proto" else root / "crates" / package.removeprefix("pontoon-")


def read_manifest(directory: Path) -> Table:
    return tomllib.loads((directory / "Cargo.toml").read_text())


def dependencies(release: Path, package: str, section: str) -> dict[str, Table]:
    """Returns a section of dependencies of a released package, with what they inherit from the workspace."""

    def table(entry: str | Table) -> Table:
        return {"version": entry} if isinstance(entry, str) else entry

    inheritable, resolved = read_manifest(release)["workspace"]["dependencies"], {}
    for name, entry in read_manifest(crate_directory(release, package)).get(section, {}).items():
        own = table(entry)
        inherited = table(inheritable[name]) if own.get("workspace") else {}
        resolved[name] = {
            "version": own.get("version", inherited.get("version")),
            "default-features": own.get("default-features", inherited.get("default-features", True)),
            "features": inherited.get("features", []) + own.get("features", []),
        }
    return resolved


def released_tonic_features(release: Path, package: str) -> set[str]:
    """Returns the features of tonic that a released package names, in its own manifest or those of its dependencies."""
    needed = dependencies(release, package, "dependencies")
    features = set(needed["tonic"]["features"]) if "tonic" in needed else set()
    for enabled in read_manifest(crate_directory(release, package)).get("features", {}).values():
        features |= {feature.removeprefix("tonic/") for feature in enabled if feature.startswith("tonic/")}
    return features.union(*(released_tonic_features(release, name) for name in needed if name.startswith("pontoon-")))


@cache
def current_tonic_features(package: str) -> set[str]:
    """Returns the features of tonic in a program whose only dependency is `package`."""
    command = ["cargo", "tree", "--locked", "--package", package, "--edges", "normal", "--prefix", "none", "--format", "{p} {f}"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return {feature for line in lines if line.startswith("tonic v") for feature in line.split(" ")[2].split(",")}


def check_tonic_features(releases: Releases) -> bool:
    """Checks that no crate has stopped enabling a feature of tonic, whose types are part of the crates' APIs.

    `check_compilation` cannot see this: to reuse the workspace's artifacts, it enables all features that the workspace uses.
    """
    lost = 0
    for release, crates in releases.items():
        for package in (f"pontoon-{crate}" for crate in ["proto", *crates]):
            for feature in sorted(released_tonic_features(release, package) - current_tonic_features(package)):
                print(f"{package}: enabled tonic's feature {feature} in {release.name}, and no longer does")
                lost += 1
    print(f"features of tonic: {lost} lost")
    return lost == 0


def toml_table(header: str, table: Table) -> str:
    """Formats a table of strings, booleans and lists of strings, which are the same in TOML and JSON."""
    return "".join([f"{header}\n", *(f"{key} = {json.dumps(value)}\n" for key, value in table.items())])


def program_manifest(release: Path, package: str) -> str:
    """Returns the manifest that builds a released package's examples and tests against today's crates."""
    released = read_manifest(crate_directory(release, package))
    discovery = {key: value for key, value in released["package"].items() if key in ("autotests", "autoexamples")}
    edition = read_manifest(release)["workspace"]["package"]["edition"]
    tables = [
        toml_table("[package]", {"name": f"{package}-{release.name}", "edition": edition, **discovery}),
        # Deprecated items are expected.
        toml_table("[lints.rust]", {"warnings": "allow"}),
    ]
    # Enable all released features, both in today's crate and for the `cfg` attributes of the tests.
    features = [feature for feature in released.get("features", {}) if feature != "default"]
    tables.append(toml_table("[features]", {"default": features} | {feature: [] for feature in features}))
    tables += [toml_table(f"[[{kind}]]", target) for kind in ("example", "test") for target in released.get(kind, [])]
    sections = {section: dependencies(release, package, section) for section in ("dependencies", "dev-dependencies")}
    sections["dependencies"][package] = {"features": features}
    for section, entries in sections.items():
        for name, entry in entries.items():
            if name.startswith("pontoon-"):
                entry.pop("version", None)
                entry["path"] = str(crate_directory(ROOT, name))
            tables.append(toml_table(f"[{section}.{name}]", entry))
    return "".join(tables)


def check_compilation(root: Path, releases: Releases) -> bool:
    """Runs `cargo check` on the examples and tests of the releases. It turns `root`, their parent, into a workspace."""
    members, seen = [], set()
    for release, crates in releases.items():
        for package in (f"pontoon-{crate}" for crate in crates):
            directory = crate_directory(release, package)
            files = sorted(file for part in ("examples", "tests") for file in (directory / part).rglob("*.rs"))
            sources = tuple((file.relative_to(directory), file.read_bytes()) for file in files)
            # Compile sources only once if several releases have them unchanged.
            if not sources or sources in seen:
                continue
            seen.add(sources)
            member = Path("programs", release.name, directory.name)
            shutil.copytree(directory, root / member, ignore=shutil.ignore_patterns("src", "benches"), symlinks=True)
            (root / member / "Cargo.toml").write_text(program_manifest(release, package))
            members.append(str(member))
    packages, target = outside_workspace.metadata()
    outside_workspace.create(root, packages, members)
    sys.stdout.flush()
    command = ["cargo", "check", "--workspace", "--examples", "--tests", "--keep-going", "--target-dir", str(target)]
    compiles = subprocess.run(command, cwd=root, check=False).returncode == 0
    print(f"the examples and tests of {len(releases)} releases {'compile' if compiles else 'do not compile'}")
    return compiles

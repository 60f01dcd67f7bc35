"""Runs rustc and rustdoc against the libraries that `cargo test --workspace` builds.

`cargo check` and `cargo doc` cannot use those libraries: each would analyse all crates and their dependencies again.
"""
import json
import os
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outside_workspace import ROOT

Table = dict[str, Any]


@dataclass(frozen=True)
class Library:
    """A compiled library or procedural macro."""

    name: str
    file: Path
    features: list[str]


def compatible_range(version: str) -> str:
    """Returns the part of a version or a requirement that all compatible versions share."""
    parts = version.lstrip("^=").split(".")
    return ".".join(parts[: 2 if parts[0] == "0" else 1])


def library_file(artifact: Table) -> Path:
    """Returns the file with a library's metadata, or the shared object of a procedural macro."""
    return min(map(Path, artifact["filenames"]), key=lambda file: file.suffix != ".rmeta")


class TestBuild:
    """The artifacts of the workspace's tests. Creating it builds those that are missing."""

    def __init__(self) -> None:
        command = ["cargo", "test", "--workspace", "--locked", "--quiet", "--no-run", "--message-format=json-render-diagnostics"]
        messages = [json.loads(line) for line in subprocess.check_output(command, cwd=ROOT).splitlines()]
        metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version=1", "--locked"], cwd=ROOT))
        packages = {package["id"]: package for package in metadata["packages"]}
        self.members: list[Table] = [packages[member] for member in metadata["workspace_members"]]
        self._directory = Path(metadata["target_directory"], "tmp")
        self._variables = {it["package_id"]: dict(it["env"]) for it in messages if it["reason"] == "build-script-executed"}
        self._libraries: dict[tuple[str, str], Library] = {}
        # Cargo gives each library a directory of its own.
        self._search_paths: list[str] = []
        artifacts = [it for it in messages if it["reason"] == "compiler-artifact" and not it["profile"]["test"]]
        # A crate that a macro uses too can be built twice. The variant with more features is the one that the workspace links.
        for artifact in sorted(artifacts, key=lambda it: len(it["features"])):
            if {"lib", "proc-macro"} & set(artifact["target"]["kind"]):
                package = packages[artifact["package_id"]]
                key = package["name"], compatible_range(package["version"]) if package["source"] else ""
                self._libraries[key] = Library(artifact["target"]["name"], library_file(artifact), artifact["features"])
                self._search_paths.append(f"-Ldependency={library_file(artifact).parent}")

    def library(self, package: str, requirement: str = "") -> Library | None:
        """Returns today's version of a Pontoon crate, or a compatible version of any other, if the tests use it."""
        return self._libraries.get((package, "")) or self._libraries.get((package, compatible_range(requirement)))

    def run(self, tool: list[str], package: Table, target: Table, features: Iterable[str]) -> bool:
        """Runs rustc or rustdoc on a target from `cargo metadata`, with its package's dependencies. Returns whether that succeeds."""
        libraries = [self.library(it["name"], it["req"]) for it in package["dependencies"] if it["name"] != package["name"]]
        if target["kind"] != ["lib"]:
            libraries.append(self.library(package["name"]))
        arguments = [target["src_path"], f"--crate-name={target['name'].replace('-', '_')}", f"--edition={target['edition']}"]
        arguments += [*self._search_paths, *(f"--extern={it.name}={it.file}" for it in libraries if it)]
        arguments += [f'--cfg=feature="{feature}"' for feature in features]
        variables = {
            "CARGO_MANIFEST_DIR": str(Path(package["manifest_path"]).parent),
            "CARGO_PKG_NAME": package["name"],
            "CARGO_PKG_VERSION": package["version"],
            "CARGO_TARGET_TMPDIR": str(self._directory),
            **self._variables.get(package["id"], {}),
        }
        return subprocess.run([*tool, *arguments], cwd=ROOT, env=os.environ | variables, check=False).returncode == 0

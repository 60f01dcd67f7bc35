"""Checks what a comparison of sources cannot see: changed types, signatures, trait implementations and Cargo features.

The examples and integration tests of each released crate are compiled against today's version of it. Unit tests are left out,
because they use private items.
"""
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path

from outside_workspace import ROOT, metadata
from test_build import Table, TestBuild

Releases = dict[Path, list[str]]
"""The directory of each release, with its library crates."""

# No build of the tests enables these features, because they need a second cryptography library. `.ci/run aws_lc` tests them.
UNBUILT_FEATURES = {"aws-lc-rs"}


def crate_directory(root: Path, package: str) -> Path:
    return root / "proto" if package == "pontoon-proto" else root / "crates" / package.removeprefix("pontoon-")


def read_manifest(directory: Path) -> Table:
    return tomllib.loads((directory / "Cargo.toml").read_text())


def dependency_features(release: Path, package: str) -> dict[str, set[str]]:
    """Returns the features that a released package names for each dependency, or inherits from the workspace."""

    def table(entry: str | Table) -> Table:
        return {} if isinstance(entry, str) else entry

    inheritable, features = read_manifest(release)["workspace"]["dependencies"], {}
    for name, entry in read_manifest(crate_directory(release, package)).get("dependencies", {}).items():
        own = table(entry)
        inherited = table(inheritable[name]) if own.get("workspace") else {}
        features[name] = {*inherited.get("features", []), *own.get("features", [])}
    return features


def released_tonic_features(release: Path, package: str) -> set[str]:
    """Returns the features of tonic that a released package names, in its own manifest or those of its dependencies."""
    needed = dependency_features(release, package)
    features = needed.get("tonic", set())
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


def has_features(build: TestBuild, package: Table) -> bool:
    """Checks that today's version of a released package has all its features, and that the tests' build enables them."""
    library = build.library(package["name"])
    unbuilt = UNBUILT_FEATURES & set(read_manifest(crate_directory(ROOT, package["name"])).get("features", {}))
    missing = set(package["features"]) - set(library.features if library else []) - unbuilt - {"default"}
    for feature in sorted(missing):
        print(f"{package['name']}: the released feature {feature} is gone, or no test of the workspace enables it")
    return not missing


def check_compilation(scratch: Path, releases: Releases) -> bool:
    """Type-checks the examples and integration tests of the releases against today's crates."""
    sys.stdout.flush()
    build, features, programs, seen = TestBuild(), [], [], set()
    for release, crates in releases.items():
        packages = {package["name"]: package for package in metadata(release)[0]}
        for package in (packages[f"pontoon-{crate}"] for crate in crates):
            features.append(has_features(build, package))
            directory = crate_directory(release, package["name"])
            files = sorted(file for part in ("examples", "tests") for file in (directory / part).rglob("*.rs"))
            sources = tuple((file.relative_to(directory), file.read_bytes()) for file in files)
            # Compile sources only once if several releases have them unchanged.
            if sources in seen:
                continue
            seen.add(sources)
            enabled = set(package["features"]) - UNBUILT_FEATURES
            for target in (it for it in package["targets"] if enabled.issuperset(it.get("required-features", []))):
                # Deprecated items are expected.
                rustc = ["rustc", "--emit=metadata", "--allow=warnings", f"--out-dir={scratch}"]
                if target["kind"] == ["example"]:
                    programs.append(build.run(rustc, package, target, enabled))
                if target["kind"] in (["example"], ["test"]) and target["test"]:
                    programs.append(build.run([*rustc, "--test"], package, target, enabled))
    print(f"{sum(programs)} of {len(programs)} examples and tests of {len(releases)} releases compile")
    return all(features + programs)

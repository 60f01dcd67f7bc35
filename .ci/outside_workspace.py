"""Creates a Cargo workspace outside the repository that reuses the third-party artifacts of Pontoon's workspace."""
import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent


def metadata(root: Path = ROOT) -> tuple[list[dict[str, Any]], Path]:
    """Returns the packages of a workspace, and its target directory."""
    command = ["cargo", "metadata", "--format-version=1", "--no-deps", f"--manifest-path={root}/Cargo.toml"]
    found = json.loads(subprocess.check_output(command, cwd=ROOT))
    return found["packages"], Path(found["target_directory"])


def feature_manifest(packages: list[dict[str, Any]]) -> str:
    """Returns the manifest of an empty crate that depends on the workspace's third-party crates, with their features.

    Cargo reuses an artifact only if its features match. As a further member of the workspace, this crate makes them
    match. It is never compiled, and the other members cannot import its dependencies.
    """
    merged: dict[tuple[bool, str, str], tuple[set[str], bool, str]] = {}
    for dependency in (d for package in packages for d in package["dependencies"] if d["source"]):
        key = (dependency["kind"] == "build", dependency["target"] or "cfg(all())", dependency["name"])
        features, has_defaults, _ = merged.get(key, (set(), False, ""))
        features |= set(dependency["features"])
        merged[key] = (features, has_defaults or dependency["uses_default_features"], dependency["req"])
    lines = ['[package]\nname = "workspace-features"\nedition = "2024"\n[lib]\npath = "lib.rs"\ntest = false']
    for (is_build, target, name), (features, has_defaults, version) in merged.items():
        lines += [
            f"[target.'{target}'.{'build-' if is_build else ''}dependencies.{name}]",
            f'version = "{version}"\ndefault-features = {json.dumps(has_defaults)}\nfeatures = {json.dumps(sorted(features))}',
        ]
    return "\n".join(lines) + "\n"


def create(root: Path, packages: list[dict[str, Any]], members: list[str]) -> None:
    """Makes `root` a workspace of the directories `members`, with the lock file, toolchain and dev profile of Pontoon's."""
    (root / "features").mkdir()
    (root / "features/Cargo.toml").write_text(feature_manifest(packages))
    (root / "features/lib.rs").touch()
    profile = "".join(re.findall(r"(?ms)^\[profile\.dev\b.*?(?=^\[|\Z)", (ROOT / "Cargo.toml").read_text()))
    profile = re.sub(r"(?m)^pontoon-.*\n", "", profile)
    (root / "Cargo.toml").write_text(f'[workspace]\nresolver = "3"\nmembers = {json.dumps([*members, "features"])}\n{profile}')
    for name in ("Cargo.lock", "rust-toolchain.toml"):
        shutil.copy(ROOT / name, root)

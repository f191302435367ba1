"""Prints the software bill of materials of the program in the format CycloneDX 1.5: sbom.py VERSION [COMMIT]

The output lists the crates of Cargo.lock that `meridian` needs. Crates that only tests use are omitted. Licences come
from the sources of the crates in Cargo's cache, so run a build first. The C and C++ libraries (RocksDB, zstd, lz4,
jemalloc, AWS-LC) are part of the crates whose names end with `-sys`. The libraries of the console follow the crates.
"""

import json
import os
import sys
import tomllib
import uuid
from pathlib import Path

ROOT = Path(__file__).parents[2]


def read(path):
    return tomllib.loads(path.read_text())


def own_dependencies():
    """The dependencies of each crate of the workspace, without those of its tests."""
    found = {}
    for member in read(ROOT / "Cargo.toml")["workspace"]["members"]:
        manifest = read(ROOT / member / "Cargo.toml")
        sections = [manifest, *manifest.get("target", {}).values()]
        names = [section.get(kind, {}) for section in sections for kind in ("dependencies", "build-dependencies")]
        found[manifest["package"]["name"]] = {name for table in names for name in table}
    return found


def needed_packages():
    """The packages of Cargo.lock that the program needs, and what each of them needs."""
    packages = read(ROOT / "Cargo.lock")["package"]
    by_name = {}
    for package in packages:
        by_name.setdefault(package["name"], []).append(package)
    own = own_dependencies()

    def resolve(text):
        """Finds the package for a dependency: `name`, or `name version` if Cargo.lock has several versions."""
        name, _, version = text.partition(" ")
        return next(package for package in by_name[name] if version in ("", package["version"]))

    needed, open_ends = {}, [resolve("meridian")]
    while open_ends:
        package = open_ends.pop()
        if reference(package) in needed:
            continue
        found = [resolve(text) for text in package.get("dependencies", [])]
        if package["name"] in own:
            found = [other for other in found if other["name"] in own[package["name"]]]
        needed[reference(package)] = (package, found)
        open_ends.extend(found)
    return needed


def reference(package):
    return f"pkg:cargo/{package['name']}@{package['version']}"


def licence(package):
    sources = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")) / "registry/src"
    for manifest in sources.glob(f"*/{package['name']}-{package['version']}/Cargo.toml"):
        return read(manifest)["package"].get("license")
    return "Apache-2.0" if "source" not in package else None


def component(package):
    entry = {"type": "library", "bom-ref": reference(package), "name": package["name"], "version": package["version"]}
    if "source" in package:
        entry["purl"] = reference(package)
    if "checksum" in package:
        entry["hashes"] = [{"alg": "SHA-256", "content": package["checksum"]}]
    if expression := licence(package):
        # Old crates write `/` for `OR`.
        entry["licenses"] = [{"expression": expression.replace("/", " OR ")}]
    return entry


def console_components():
    """The libraries that the console's bundle may contain. The bundler itself is not one."""
    packages = json.loads((ROOT / "node/gateways/console/package-lock.json").read_text())["packages"]
    found = {}
    for path, package in packages.items():
        name = path.rpartition("node_modules/")[2]
        if name and not package.get("dev") and "esbuild" not in name:
            purl = f"pkg:npm/{name.replace('@', '%40')}@{package['version']}"
            found[purl] = {"type": "library", "bom-ref": purl, "purl": purl, "name": name}
            found[purl] |= {"version": package["version"], "licenses": [{"expression": package["license"]}]}
    return list(found.values())


def main():
    version, commit = sys.argv[1], (sys.argv[2:] or [""])[0]
    needed = needed_packages()
    program = next(package for package, _ in needed.values() if package["name"] == "meridian")
    described = component(program) | {"type": "application", "version": version}
    if commit:
        described["properties"] = [{"name": "commit", "value": commit}]
    bill = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, f'meridian {version} {commit}')}",
        "version": 1,
        "metadata": {"component": described},
        "components": [
            component(package)
            for package, _ in sorted(needed.values(), key=lambda it: reference(it[0]))
            if package is not program
        ]
        + console_components(),
        "dependencies": [
            {"ref": name, "dependsOn": sorted(map(reference, found))} for name, (_, found) in sorted(needed.items())
        ],
    }
    json.dump(bill, sys.stdout, indent=1)
    print()


if __name__ == "__main__":
    main()

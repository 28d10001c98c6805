"""Finds the files that a test's result depends on. Paths are relative to the repository.

Every file is an input of every test, except docs, benchmarks and the end-to-end directory.
Those are assigned by searching the sources' text. An ambiguous name counts as a dependency.
"""

import os
import re
import subprocess
from pathlib import Path

E2E = "integration/tests/e2e"
BENCHES = "integration/benches/"
MAIN = f"{E2E}/main.rs"
# These tests walk the repository, or check the manual that the binary embeds.
READS_EVERYTHING = re.compile(r"overlayd[: ]|integration::(docs|imports) ")
# Registering a module does not change the scenarios of other modules.
REGISTRATION = re.compile(r"^(mod \w+;| *\w+::scenarios(\(\))?,| *all\.extend\(\w+::scenarios\(\)\);)\n", re.M)


def parent_module(file: str) -> str:
    directory = os.path.dirname(file)
    return MAIN if directory == E2E else f"{directory}.rs"


class Sources:
    """The working tree, with uncommitted changes and untracked files."""

    def __init__(self) -> None:
        listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        self.files = {file for file in os.fsdecode(listed).split("\0") if os.path.isfile(file)}
        self.docs = {file for file in self.files if file.endswith(".md") or file.startswith("docs/")}
        self.code = {
            file: re.sub(r"^ *(//|#!\[doc).*", "", Path(file).read_text(), flags=re.M)
            for file in self.files
            if file.endswith(".rs")
        }
        e2e = self.below(f"{E2E}/")
        self.modules = e2e & self.code.keys()
        self.fixtures = e2e - self.modules
        self.named = {file: self.files_named_in(file) for file in self.code}
        self.imports = {file: self.imports_of(file) for file in self.modules}
        self.shared = self.files - self.docs - e2e - self.below(BENCHES)
        self.shared |= self.with_named(self.below("integration/src/"))

    def below(self, prefix: str) -> set[str]:
        return {file for file in self.files if file.startswith(prefix)}

    def files_named_in(self, file: str) -> set[str]:
        """The pages and fixtures whose file name ends a string literal without spaces."""
        names = set(re.findall(r'"(?:[^\s"]*/)?([\w.-]+)(?=")', self.code[file]))
        candidates = self.docs | self.fixtures if file.startswith((E2E, BENCHES)) else self.docs
        return {candidate for candidate in candidates if os.path.basename(candidate) in names}

    def with_named(self, files: set[str]) -> set[str]:
        return files.union(*(self.named.get(file, ()) for file in files))

    def enclosing_module(self, file: str) -> str:
        parent = parent_module(file)
        return parent if parent in self.modules else self.enclosing_module(parent)

    def imports_of(self, file: str) -> set[str]:
        """A module's ancestors and fixtures, the modules that it names, and those that extend its types."""
        code = self.code[file]
        words = set(re.findall(r"\b(\w+)::(?!scenarios\b)", code))
        for statement in re.findall(r"^ *(?:pub\S* )?use (?!std::|integration::)([^;]+);", code, re.M):
            words.update(re.findall(r"\w+", statement))
        found = {MAIN, file}
        # Parents sort before their children.
        for module in sorted(self.modules):
            is_ancestor = file.startswith(module.removesuffix(".rs") + "/")
            if is_ancestor or parent_module(module) in found and Path(module).stem in words:
                found.add(module)
        for name in re.findall(r"^pub\S* (?:struct|enum) (\w+)", code, re.M):
            extends = re.compile(rf"\nimpl\b.*\b{name}\b")
            defines = re.compile(rf"(struct|enum) {name}\b")
            for module in self.modules:
                if extends.search(self.code[module]) and not defines.search(self.code[module]):
                    found.add(module)
        return found | {fixture for fixture in self.fixtures if self.enclosing_module(fixture) == file}

    def declaring_modules(self, scenario: str) -> set[str]:
        """The modules that spell out a scenario's name. A computed name gets its whole group."""
        name = scenario.removesuffix("_on_the_bridge")
        group, last = name.split("::")[0], name.split("::")[-1]
        members = {
            module
            for module in self.modules
            if module.startswith((f"{E2E}/{group}.rs", f"{E2E}/{group}/")) or f'"{group}::' in self.code[module]
        }
        literal = re.compile(rf'[":]{re.escape(last)}(_on_the_bridge)?"')
        return {module for module in members if literal.search(self.code[module])} or members or self.modules

    def for_scenario(self, name: str) -> set[str]:
        found: set[str] = set()
        pending = set(self.declaring_modules(name))
        while pending:
            file = pending.pop()
            found.add(file)
            pending |= self.imports.get(file, set()) - found
        # Packages contain the manual.
        manual = self.docs if name.startswith("package::") else set()
        return self.with_named(found) | manual

    def for_test(self, binary: str, name: str, package_directory: str) -> set[str]:
        """A test's inputs, apart from the shared ones."""
        if binary == "integration::e2e":
            return self.for_scenario(name)
        if READS_EVERYTHING.match(f"{binary} "):
            return self.files - self.shared
        return self.with_named(self.below(f"{package_directory}/") & self.shared) - self.shared

    def for_stages(self) -> set[str]:
        return self.with_named(self.below(BENCHES))

    def content(self, file: str) -> bytes:
        if file in self.modules:
            return REGISTRATION.sub("", Path(file).read_text()).encode()
        return Path(file).read_bytes()

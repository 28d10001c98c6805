"""Runs resume.py in a small repository, with a stand-in that prints nextest's formats."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from inputs import E2E, MAIN

NEXTEST = ["cargo", "nextest", "run", "--run-ignored", "all", "-E", "all()"]
SCENARIOS = {"web::one", "web::two", "mesh::seed_1"}
ALL = SCENARIOS | {"unit", "links"}
SUITES = {"integration::e2e": SCENARIOS | {"[no root] web::three"}, "dns": {"unit"}, "integration::docs": {"links"}}
FILES = {
    ".gitignore": "/out\n",
    "out/cargo": '#!/bin/sh\n[ "$2" = run ] || exec cat out/list\necho "$@"; cat out/results >&2; . out/end\n',
    "out/rustc": "#!/bin/sh\n",
    "dns/lib.rs": 'include_str!("../keys.md")',
    "integration/src/lab.rs": "",
    MAIN: "mod web;\n",
    f"{E2E}/web.rs": "first::scenarios().chain(second::scenarios())",
    f"{E2E}/web/first.rs": 'use crate::{\n    site,\n};\nscenario("one"); include_str!("../guide.md")',
    f"{E2E}/web/second.rs": 'scenario("two")',
    f"{E2E}/web/second/files/stack.yml": "",
    f"{E2E}/mesh.rs": 'format!("mesh::seed_{seed}")',
    f"{E2E}/site.rs": "pub(crate) struct Site(crate::mesh::Port);",
    f"{E2E}/methods.rs": "\nimpl Site {}",
    "guide.md": "",
    "keys.md": "",
}


class Resume(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory(prefix="ovt-")
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        self.environment = {"PATH": f"{self.root}/out:{os.environ['PATH']}", "OVERLAYD_TEST_CACHE": "out"}
        subprocess.run(["git", "init", "--quiet"], cwd=self.root, env=self.environment, check=True)
        for file, text in FILES.items():
            self.write(file, text)
        runs = {"ignored": False, "filter-match": {"status": "matches"}}
        ignored = {"ignored": True, "filter-match": {"status": "mismatch"}}
        suites = {
            binary: {"cwd": binary, "testcases": {name: runs if name in ALL else ignored for name in names}}
            for binary, names in SUITES.items()
        }
        self.write("out/list", json.dumps({"rust-suites": suites}))

    def write(self, file: str, text: str) -> None:
        path = self.root / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def resume(self, *arguments: str, code: int = 0) -> str:
        command = [sys.executable, "-B", str(Path(__file__).with_name("resume.py")), *arguments]
        done = subprocess.run(command, cwd=self.root, env=self.environment, capture_output=True, text=True, timeout=120)
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout

    def report(self, status: str, tests: set[str], mode: str = "rest", end: str = "", code: int = 0) -> str:
        names = [f"{binary} {name}" for binary, names in SUITES.items() for name in names & tests]
        self.write("out/results", "".join(f"{status:>12} [   0.020s] ( 3/16) {name}\n" for name in names))
        self.write("out/end", end)
        return self.resume(mode, *NEXTEST, code=code)

    def left(self) -> set[str]:
        return {line.split()[-1] for line in self.resume("left", *NEXTEST).splitlines() if line.startswith("left:")}

    def test_a_killed_run_resumes(self) -> None:
        kill = "until grep -qs unit out/passes/*; do kill -0 $PPID || exit; sleep 0.01; done; kill -9 $PPID"
        self.report("PASS", {"unit"}, end=kill, code=-9)
        command = self.report("PASS", ALL - {"unit"})
        self.assertIn("test(=web::one)", command)
        self.assertNotIn("test(=unit)", command)
        self.assertEqual(self.resume("rest", *NEXTEST), "ignored: integration::e2e [no root] web::three\n")
        self.resume("forget")
        self.assertEqual(self.left(), ALL)

    def test_a_selected_test_runs_again_and_can_lose_its_pass(self) -> None:
        self.report("PASS", ALL, "selected")
        self.report("FAIL", {"unit"}, "selected", end="exit 100", code=100)
        self.assertEqual(self.left(), {"unit"})

    def test_a_change_forgets_only_dependent_passes(self) -> None:
        self.report("PASS", ALL)
        changes: dict[str, set[str]] = {
            "dns/lib.rs": ALL,
            "integration/src/lab.rs": ALL,
            MAIN: SCENARIOS,
            f"{E2E}/web.rs": {"web::one", "web::two"},
            f"{E2E}/web/second.rs": {"web::two"},
            f"{E2E}/web/second/files/stack.yml": {"web::two"},
            f"{E2E}/mesh.rs": {"mesh::seed_1", "web::one"},
            f"{E2E}/methods.rs": {"web::one"},
            "guide.md": {"web::one"},
            "keys.md": {"unit"},
            "prose.md": set(),
        }
        for file, forgotten in changes.items():
            self.write(file, FILES.get(file, "") + "\nchanged")
            self.assertEqual(self.left(), forgotten | {"links"}, file)
            self.write(file, FILES.get(file, ""))

    def test_passes_belong_to_one_binary_and_its_settings(self) -> None:
        self.environment["OVERLAYD_BIN"] = f"{self.root}/out/overlayd"
        self.write("out/overlayd", "")
        self.write("out/overlayd-client", "")
        for binary in ["out/overlayd", "out/overlayd-client"]:
            self.report("PASS", ALL)
            self.assertEqual(self.left(), set())
            self.write(binary, "another build")
            self.assertEqual(self.left(), ALL)
        self.report("PASS", ALL)
        self.environment["OVERLAYD_CHAOS_MINUTES"] = "0"
        self.assertEqual(self.left(), ALL)

    def test_a_stage_is_recorded_only_if_it_passes_on_unchanged_files(self) -> None:
        self.resume("stage", "bench", "false", code=1)
        self.resume("stage", "bench", "rm", "dns/lib.rs")
        self.write("dns/lib.rs", FILES["dns/lib.rs"])
        self.assertEqual(self.resume("left-stages", "bench"), "left: bench\n")
        self.resume("stage", "bench", "true")
        self.resume("stage", "bench", "false")


if __name__ == "__main__":
    unittest.main()

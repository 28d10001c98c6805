"""Records the passes of the full tier, so that an interrupted run can resume. test.sh calls it.

Usage, from the repository's root:
  resume.py rest cargo nextest run OPTIONS -E FILTERSET                 run the tests without a pass
  resume.py selected cargo nextest run OPTIONS -E FILTERSET [NAME...]   run all that match
  resume.py left cargo nextest run OPTIONS -E FILTERSET [NAME...]       list the tests without a pass
  resume.py stage NAME COMMAND...                                       run a stage unless it has a pass
  resume.py left-stages NAME...                                         list the stages without a pass
  resume.py forget                                                      delete the current record
"""

import hashlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from inputs import Sources

SETTING = re.compile(r"OVERLAYD_(?!(BIN|TEST_CACHE|TEST_EXPECT|TEST_SLOWNESS)$)|PROPTEST_CASES|RUSTFLAGS|CARGO_PROFILE")
# As in "        PASS [   0.020s] (3/6) dns::loopback name". Nextest's JSON and JUnit reports are buffered.
RESULT = re.compile(r" *([A-Z][A-Z0-9 +-]*) \[ *[\d.]+s\] (?:\([ \d/]+\) )?(.+)")
COLOUR = re.compile(r"\x1b\[[\d;]*m")


def digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]


def chosen_binaries() -> list[str]:
    """The binaries that replace those built from the sources."""
    binaries = []
    if binary := os.environ.get("OVERLAYD_BIN"):
        binaries += [binary, str(Path(binary).with_name("overlayd-client"))]
    if previous := os.environ.get("OVERLAYD_PREVIOUS_BIN"):
        binaries.append(previous)
    for path in binaries:
        if not os.path.isabs(path) or not os.path.isfile(path):
            sys.exit(f"{path} is not the absolute path of a binary. See 'Test a release build' in CONTRIBUTING.md.")
    return binaries


class Record:
    """An append-only file of `passed|failed DIGEST NAME` lines, in which the last result counts.

    The file's name covers the shared inputs, and each line's digest covers that test's own.
    """

    def __init__(self) -> None:
        self.sources = Sources()
        binaries = chosen_binaries()
        self.shared = self.sources.shared.union(binaries)
        self.modified_ns = {file: os.stat(file).st_mtime_ns for file in self.sources.files.union(binaries)}
        self.hashes = {
            file: (hashlib.sha256(self.sources.content(file)).hexdigest(), os.access(file, os.X_OK))
            for file in self.modified_ns
        }
        key = digest([
            self.digest(self.sources.shared),
            [self.hashes[binary] for binary in binaries],
            sorted(item for item in os.environ.items() if SETTING.match(item[0])),
            subprocess.check_output(["rustc", "--version"], text=True),
            os.getuid(),
        ])
        caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        self.path = Path(os.environ.get("OVERLAYD_TEST_CACHE") or caches / "overlayd-tests") / "passes" / f"{key}.txt"
        lines = self.path.read_text(errors="replace").splitlines() if self.path.exists() else []
        self.results = {entry: result for result, _, entry in (line.partition(" ") for line in lines)}

    def digest(self, files: set[str]) -> str:
        return digest([(file, self.hashes[file]) for file in sorted(files)])

    def has_passed(self, name: str, inputs: set[str]) -> bool:
        return self.results.get(f"{self.digest(inputs)} {name}") == "passed"

    def is_unchanged(self, files: set[str]) -> bool:
        try:
            return all(os.stat(file).st_mtime_ns == self.modified_ns[file] for file in files)
        except FileNotFoundError:
            return False

    def add(self, name: str, inputs: set[str], has_passed: bool) -> None:
        if has_passed and not self.is_unchanged(self.shared | inputs):
            print(f"not recorded, because its files changed during this run: {name}", file=sys.stderr)
            return
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write(f"{'passed' if has_passed else 'failed'} {self.digest(inputs)} {name}\n")


def list_tests(sources: Sources, selection: list[str]) -> tuple[dict[str, set[str]], list[str]]:
    """The selected tests with their inputs, and the tests that stay ignored."""
    command = ["cargo", "nextest", "list", "--locked", "--workspace", "--message-format", "json", *selection]
    tests, ignored = {}, []
    for binary, suite in json.loads(subprocess.check_output(command))["rust-suites"].items():
        for name, case in suite["testcases"].items():
            if case["filter-match"]["status"] == "matches":
                tests[f"{binary} {name}"] = sources.for_test(binary, name, os.path.relpath(suite["cwd"]))
            # Root runs the tests marked "needs root". An ignored scenario starts with "[REASON]".
            elif case["ignored"] and (os.getuid() != 0 or name.startswith("[")):
                ignored.append(f"{binary} {name}")
    return tests, ignored


def exact_filter(test: str) -> str:
    binary, name = test.split(" ", 1)
    escaped = re.sub(r"[^\w:]", lambda match: f"\\u{{{ord(match[0]):x}}}", name)
    return f"-Ebinary_id(={binary}) & test(={escaped})"


def run_nextest(record: Record, tests: dict[str, set[str]], command: list[str]) -> int:
    environment = {**os.environ, "NEXTEST_STATUS_LEVEL": "pass", "OVERLAYD_TEST_RECORDED": "1"}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True, errors="replace") as nextest:
        # The terminal sends Ctrl-C to nextest too, which then stops its tests and reports them.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, lambda *_: nextest.terminate())
        for line in nextest.stderr or ():
            result = RESULT.match(COLOUR.sub("", line))
            if result and result[2] in tests:
                # LEAK is a pass that left a child process. The summary repeats results, hence `pop`.
                record.add(result[2], tests.pop(result[2]), result[1] in ("PASS", "LEAK"))
            sys.stderr.write(line)
    return nextest.returncode


def run_tests(record: Record, mode: str, command: list[str]) -> int:
    filter_index = command.index("-E")
    if mode == "selected" and any(argument.startswith("-") for argument in command[filter_index + 2:]):
        print("results are not recorded, because nextest's options can change what is tested", file=sys.stderr)
        os.execvp(command[0], command)
    tests, ignored = list_tests(record.sources, command[command.index("--run-ignored"):])
    if mode == "selected":
        return run_nextest(record, tests, command)
    left = [test for test, inputs in tests.items() if not record.has_passed(test, inputs)]
    for test in ignored:
        print(f"ignored: {test}", flush=True)
    print(f"{len(tests) - len(left)} passed, {len(left)} left, {len(ignored)} ignored: {record.path}", file=sys.stderr)
    if mode == "left":
        for test in left:
            print(f"left: {test}")
    elif left:
        # One filterset for each test, because Linux limits an argument to 128 KiB.
        return run_nextest(record, tests, command[:filter_index] + [exact_filter(test) for test in left])
    return 0


def run_stage(record: Record, name: str, command: list[str]) -> int:
    inputs = record.sources.for_stages()
    if record.has_passed(name, inputs):
        print("passed in an earlier run")
        return 0
    code = subprocess.call(command)
    record.add(name, inputs, code == 0)
    return code


def main(mode: str = "", *arguments: str) -> int:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    record = Record()
    if mode in ("rest", "selected", "left"):
        return run_tests(record, mode, list(arguments))
    if mode == "stage":
        return run_stage(record, arguments[0], list(arguments[1:]))
    if mode == "left-stages":
        for name in arguments:
            if not record.has_passed(name, record.sources.for_stages()):
                print(f"left: {name}")
    elif mode == "forget":
        record.path.unlink(missing_ok=True)
    else:
        print(__doc__, file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot resume the full tier: {error}")

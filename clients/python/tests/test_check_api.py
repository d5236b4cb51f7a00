"""The comparison with the last release accepts only the breaks that the changelog names."""

import subprocess
import sys
from pathlib import Path

import pytest

TOOL = Path(__file__).parent.parent / "tools" / "check_api.py"
SOURCES = {
    "released": "class Job:\n    def sleep(self): ...\ndef quote(text): ...\n",
    "current": "class Job: ...\ndef quote(): ...\n",
}
HEADING = "\n### Upgrading from 0.5.0\n"
CHANGELOGS = {
    "both are named": (HEADING + "`Job.sleep`\n`quote`", []),
    "in subsections": (HEADING + "\n#### 1. A step\n`Job.sleep`\n##### Python\n`quote`", []),
    "a change is missing": (HEADING + "`Job.sleep`", ["quote"]),
    "no class": (HEADING + "`sleep`, `Other.sleep`, `quote`", ["Job.sleep"]),
    "no backticks": (HEADING + "`quote` Job.sleep `other`", ["Job.sleep"]),
    "other sections": ("`quote`\n" + HEADING + "\n### Added\n`Job.sleep`", ["Job.sleep", "quote"]),
    "another release": ("\n### Upgrading from 0.4.0\n`Job.sleep`, `quote`", ["Job.sleep", "quote"]),
}


@pytest.mark.parametrize("case", CHANGELOGS)
def test_only_named_breaks_pass(tmp_path, case):
    changelog, unnamed = CHANGELOGS[case]
    for folder, source in SOURCES.items():
        package = tmp_path / folder / "almanac"
        package.mkdir(parents=True)
        (package / "__init__.py").write_text(source)
    (tmp_path / "CHANGELOG.md").write_text(changelog)
    command = [sys.executable, TOOL, *SOURCES, "CHANGELOG.md", "0.5.0"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert [line.split("`")[1] for line in result.stdout.splitlines() if "Undo that" in line] == unnamed
    assert result.returncode == (1 if unnamed else 0), result.stderr

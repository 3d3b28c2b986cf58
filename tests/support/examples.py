"""Run a script of `examples/`, and read the Python snippets of the manual."""

from __future__ import annotations

import re
import subprocess
import textwrap
from collections import Counter
from pathlib import Path

from tests.support.forks import FORK_CHILDREN, PYTHON
from tests.support.waiting import LIMIT_S

_HEADING_OR_BLOCK = re.compile(r"^#+ ([^\n]+)|^ *```(\w*)[^\n]*\n(.*?)^ *```", re.M | re.S)


def example(repository: Path, name: str, *arguments: str) -> str:
    done = subprocess.run(
        [PYTHON, FORK_CHILDREN, str(repository / "examples" / name), *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=2 * LIMIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout


def snippets(repository: Path) -> dict[str, str]:
    """Return the code by "page: heading". Later blocks under a heading get a number, and a diff is applied."""
    found = {}
    counts = Counter()
    for page in [repository / "README.md", *repository.glob("docs/*.md"), *repository.glob("docs/guides/*.md")]:
        section = page.stem
        for heading, language, code in _HEADING_OR_BLOCK.findall(page.read_text("utf-8")):
            if heading:
                section = f"{page.stem}: {heading}"
            if language == "diff":
                code = "\n".join(line[1:] for line in code.splitlines() if not line.startswith("-"))
            if language.startswith(("py", "diff")):
                counts[section] += 1
                found[section if counts[section] == 1 else f"{section} {counts[section]}"] = textwrap.dedent(code)
    return found

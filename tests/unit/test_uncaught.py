"""How an uncaught error ends a user's script."""

import subprocess
import sys

import pytest

IMPORT = "from geo_diloco import errors"
REFUSE = "raise errors.RefusedError('the run is full', remedy='try later')"
REFUSAL = "error GD-202: the run is full; try later"


def stderr_of(*lines, flags=()):
    command = [sys.executable, *flags, "-c", "\n".join(lines)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    return result.stderr.splitlines()


def test_a_refusal_shows_the_line_of_the_script_and_no_traceback():
    place, message = stderr_of("import geo_diloco", "def main(): geo_diloco.Invite.parse('nonsense')", "main()")
    assert place.startswith("<string>, line 2 ")
    assert message.startswith("error GD-102: ")


@pytest.mark.parametrize(
    ("code", "flags", "last"),
    [
        ("raise ValueError('a bug')", [], "ValueError: a bug"),
        ("raise errors.LocalProtocolError('a bug')", [], "error GD-204: a bug"),
        (f"try: 1 / 0\nfinally: {REFUSE}", [], REFUSAL),
        (REFUSE, ["-X", "dev"], REFUSAL),
    ],
    ids=["the script's bug", "our bug", "a refusal after a bug", "on request"],
)
def test_a_traceback_is_kept_where_it_helps(code, flags, last):
    lines = stderr_of(IMPORT, code, flags=flags)
    assert "Traceback (most recent call last):" in lines
    assert lines[-1] == last


def test_a_programs_own_hook_still_gets_the_error():
    hook = "import sys; sys.excepthook = lambda kind, *_: print(kind.__name__, file=sys.stderr)"
    assert stderr_of(hook, IMPORT, REFUSE) == ["RefusedError", REFUSAL]

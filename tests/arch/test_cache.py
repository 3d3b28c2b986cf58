"""The cache of reference models never answers for other inputs."""

import tempfile

from tests.support import prepared


def test_a_later_session_builds_again_only_if_an_input_has_changed(tmp_path, monkeypatch):
    monkeypatch.setenv(prepared.CACHE_VARIABLE, str(tmp_path / "cache"))
    source = tmp_path / "source"

    def result_of_session(number, text, settings):
        def build(folder):
            (folder / "result").write_text(str(number))

        monkeypatch.setenv(prepared.FOLDER_VARIABLE, tempfile.mkdtemp(dir=tmp_path))
        source.write_text(text)
        return int((prepared.cached("name", build, files=[source], settings=settings) / "result").read_text())

    assert result_of_session(1, "code", 0.1) == 1
    assert result_of_session(2, "code", 0.1) == 1
    assert result_of_session(3, "other code", 0.1) == 3
    assert result_of_session(4, "code", 0.2) == 4

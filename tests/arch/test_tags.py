"""`.ci/tags` makes sure that the tag which a refused peer is told to install exists."""

import os
import shutil
import subprocess

AUTHOR = {"EMAIL": "a@example.org", "GIT_AUTHOR_NAME": "a", "GIT_COMMITTER_NAME": "a"}


def test_the_printed_commands_give_each_release_its_tag(repository, tmp_path):
    def shell(command, check=True):
        env = {"PATH": os.environ["PATH"], **AUTHOR}
        return subprocess.run(command, shell=True, cwd=work, env=env, check=check, capture_output=True, text=True)

    work = tmp_path / "work"
    (work / "geo_diloco").mkdir(parents=True)
    (work / ".ci").mkdir()
    shutil.copy(repository / ".ci/tags", work / ".ci")
    shell("git init . && git init --bare ../remote && git remote add origin ../remote")
    for number, version in enumerate(("1.0.0", "1.0.0", "1.1.0", "1.2.0")):
        (work / "geo_diloco/version.py").write_text(f'__version__ = "{version}"\n')
        shell(f"git add . && git commit --allow-empty -m {number}")
    (work / "CHANGELOG.md").write_text("## 1.2.0 (unreleased)\n## 1.1.0\n## 1.0.0\n")

    missing = shell(".ci/tags", check=False)
    assert missing.returncode == 1
    for line in missing.stdout.splitlines():
        shell(line.partition("with: ")[2])
    assert shell(".ci/tags").stdout == ""
    published = shell("git -C ../remote tag --format='%(refname:short) %(subject)'").stdout
    assert published.splitlines() == ["v1.0.0 1", "v1.1.0 2"]

    shell("git tag --force v1.1.0 HEAD")
    assert shell(".ci/tags", check=False).stdout.startswith("v1.1.0 holds another version")

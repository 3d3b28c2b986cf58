"""Real processes: a lent folder of links, as in a Hugging Face cache, is read only with --follow-links."""

import shutil

import pytest

from tests.support.sites import OwnedRun

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def lend_links(root):
    """Return a folder whose only file is a link to a copy of the corpus."""
    (root / "hub/blobs").mkdir(parents=True)
    shutil.copy(root / "corpus/text.txt", root / "hub/blobs/0123")
    snapshot = root / "hub/snapshots/abcd"
    snapshot.mkdir(parents=True)
    (snapshot / "text.txt").symlink_to("../../blobs/0123")
    return snapshot


def test_a_plain_learner_and_a_trusted_member_follow_links_only_on_request(tmp_path):
    with OwnedRun(tmp_path) as run:
        run.open()
        usual = "--data-dir", lend_links(tmp_path), "--threads", 1, "--device", "cpu"

        plain = "join", tmp_path / "owner/invite.txt", "--run-dir", tmp_path / "plain", *usual
        refusal = run.run("plain", *plain, status=2)
        assert "GD-108" in refusal and "--follow-links" in refusal
        run.start("plain", *plain, "--follow-links")
        run.wait_merged()
        assert run.stop("plain") == 0

        member = "join", tmp_path / "invite.txt", "--run-dir", tmp_path / "member", "--name", "ada", *usual
        run.start("member", *member, forks_children=True)
        run.wait(lambda: "so that is downloaded" in run.log("member"), "the member to do without its copy")
        assert "--follow-links" in run.log("member")
        run.stop("member")

        run.start("member", *member, "--follow-links", "--announce", "127.0.0.1", "--port", 0, forks_children=True)
        run.wait(lambda: "from this machine's copy" in run.log("member"), "the member to read its copy")
        run.run("trust", "group", "trust", "lab", "ada")
        receipts = "member/group-run-*/standby/corpus-copy-0"
        run.wait(lambda: list(tmp_path.glob(receipts)), "the standby to recognise the copy")
        assert len(list(tmp_path.glob(receipts))) == 1
        assert "leads out" not in run.log("member")

"""A public location must be this run's alone, and must hold no secrets."""

from dataclasses import replace

import pytest

from geo_diloco.config import peer_config_from
from geo_diloco.errors import BackupError, ConfigError, InviteError
from geo_diloco.node.backup.repository import BackupRepository
from geo_diloco.node.publishing.location import PublicLocation, check_settings
from geo_diloco.node.publishing.publisher import public_invite
from geo_diloco.runtime.wire.invite import Invite, decode_fields, encode_fields
from geo_diloco.runtime.wire.published import is_end_of

RUN = "ab" * 20
URL = "https://example.org/run"
INVITE = Invite(run=RUN, bootstraps=(), contacts=("192.0.2.1:1", "10.0.0.2:1"), token="secret", tls=True)


@pytest.mark.parametrize("written", [URL, f"{URL}/", f" {URL}/index.html"])
def test_the_url_may_be_copied_from_a_browser(written):
    assert peer_config_from({"public_url": written}).public_url == URL


@pytest.mark.parametrize(
    "url",
    ["example.org", "s3://a/b", "https://a:hunter2@b/c", "https://a/b?key=hunter2", "https://a:0", "http://a/<b>"],
)
def test_a_bad_url_is_refused_without_repeating_it(url):
    with pytest.raises(ConfigError, match="--public-url: expected a URL") as caught:
        peer_config_from({"public_url": url})
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "folder", "said"),
    [
        ({"publish": "s3://b/run"}, None, "add --public-url"),
        ({"public_url": URL}, None, "give --publish too"),
        ({"publish": "s3://b/run?region=x", "public_url": URL, "backup": "s3://b/run/old"}, None, "--backup is inside"),
        ({"publish": "www", "public_url": URL, "backup": "www"}, None, "--backup is inside"),
        ({"publish": ".", "public_url": URL}, "founder", "the run's folder is inside"),
    ],
)
def test_settings_that_would_fail_or_leak_are_refused(settings, folder, said):
    config = peer_config_from(settings | {"run_dir": folder})
    with pytest.raises(ConfigError, match=said):
        check_settings(config, config.public_url, config.run_dir)


def test_backups_may_lie_beside_the_public_location():
    check_settings(peer_config_from({"publish": "s3://b/run", "backup": "s3://b/run-backups"}), URL, None)


def test_a_location_that_holds_anything_to_lose_is_refused(tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index.html").write_text("mine")
    PublicLocation(str(tmp_path / "other")).claim("cd" * 20)
    BackupRepository(str(tmp_path / "backups")).claim(RUN)
    for name, said in {"site": "already has index.html", "other": "another run", "backups": "holds backups"}.items():
        for attempt in (PublicLocation.check, PublicLocation.claim):
            with pytest.raises(BackupError, match=said):
                attempt(PublicLocation(str(tmp_path / name)), RUN)
    PublicLocation(str(tmp_path / "other")).check("cd" * 20)
    assert (tmp_path / "site/index.html").read_text() == "mine"


def test_the_url_is_a_field_and_is_still_found_in_a_stored_invite():
    text = replace(INVITE, public_url=URL).to_string()
    assert Invite.parse(text).public_url == URL
    assert decode_fields(text)["public_url"] == URL
    stored = decode_fields(INVITE.to_string()) | {"tls": {"public_url": URL}, "relay": True}
    assert Invite.parse(encode_fields(stored)) == Invite.parse(text)
    with pytest.raises(InviteError, match="public URL"):
        Invite.parse(encode_fields(decode_fields(text) | {"public_url": "ftp://host/run"}))


def test_the_public_invite_has_no_secret_and_no_local_address():
    assert public_invite(INVITE) == replace(INVITE, token="", contacts=("192.0.2.1:1",))


@pytest.mark.parametrize(
    "summary", [b"", b"[]", b"<html>", b'{"run": "other", "state": "finished"}', b'{"run": "x", "state": "paused"}']
)
def test_only_this_runs_end_counts(summary):
    assert not is_end_of("x", summary)
    assert is_end_of("x", b'{"run": "x", "state": "finished"}')

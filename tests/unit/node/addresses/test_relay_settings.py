"""The settings of a relayed peer, and the addresses that invites name."""

import stat

import pytest

from geo_diloco.config import load_peer_config
from geo_diloco.errors import ConfigError, hide_invites
from geo_diloco.manifest import RunId
from geo_diloco.node.addresses.invites import reachable_maddrs, shareable
from geo_diloco.node.addresses.settings import (
    bootstraps_of,
    dht_warning,
    directory_addresses,
    http_address,
    listen_host,
    with_stored_settings,
)
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.wire.invite import Invite

SECRET = "0123456789abcdefSECRET"
RELAY = f"relay://{SECRET}@relay.example:31331"
PEER = "ab" * 32
MADDR = "/ip4/192.0.2.1/tcp/31341"
CONTAINER = {"host": "0.0.0.0", "announce": "192.0.2.1:40001"}


def given(**flags):
    return load_peer_config(flags, environment={})


def test_a_relay_is_the_peers_address_and_bootstrap():
    config = given(relay=RELAY)
    assert config.can_serve
    assert http_address(config, 7, PEER) == f"relay.example:31331/{PEER[:32]}"
    assert bootstraps_of(config) == ("http://relay.example:31331",)


@pytest.mark.parametrize("text", [f" {RELAY}\n", f"{RELAY}/"])
def test_a_pasted_address_is_accepted(text):
    assert given(relay=text).relay == RELAY


@pytest.mark.parametrize(
    "text",
    [
        "relay.example:31331",
        "http://relay.example:31331",
        f"relay://{SECRET}@relay.example",
        f"relay://{SECRET}@relay.example:0",
        f"relay://{SECRET}@relay.example:65536",
        f"{SECRET}@relay.example:31331",
    ],
)
def test_a_wrong_address_is_refused_without_showing_its_secret(text):
    with pytest.raises(ConfigError, match="relay://SECRET@HOST:PORT") as caught:
        given(relay=text)
    assert SECRET not in str(caught.value)


def test_the_secret_is_not_shown_with_the_settings_or_in_other_errors():
    assert SECRET not in repr(given(relay=RELAY))
    assert SECRET not in hide_invites(f"no such file: {RELAY}")


def test_a_relay_and_an_announced_address_exclude_each_other():
    with pytest.raises(ConfigError, match="give only one"):
        given(relay=RELAY, announce="192.0.2.1")


def test_a_resumed_run_keeps_its_relay_until_it_gets_another_address(tmp_path):
    folder = RunDir(tmp_path)
    with_stored_settings(folder, given(**CONTAINER, dht_port=31341, dht_announce="40002"))
    relayed = with_stored_settings(folder, given(relay=RELAY))
    assert (relayed.announce, relayed.dht_announce) == ("", "")
    assert with_stored_settings(folder, given()).relay == RELAY
    assert stat.S_IMODE(folder.addresses.stat().st_mode) == 0o600
    assert not with_stored_settings(folder, given(announce="192.0.2.1")).relay
    with_stored_settings(folder, given(relay=RELAY))
    assert not with_stored_settings(folder, given(relay="none")).can_serve


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"relay": RELAY}, "0.0.0.0"),
        ({"relay": RELAY, "host": "127.0.0.1"}, "127.0.0.1"),
        ({"relay": f"relay://{SECRET}@127.0.0.1:31331"}, "127.0.0.1"),
        ({}, "127.0.0.1"),
    ],
)
def test_a_relayed_peer_listens_for_its_neighbours_unless_told_otherwise(flags, expected):
    assert listen_host(given(**flags)) == expected


def test_a_relayed_contact_survives_an_invite():
    contact = http_address(given(relay=RELAY), 7, PEER)
    invite = Invite(run=RunId("0f" * 20), bootstraps=(), contacts=(contact,))
    assert Invite.parse(invite.to_string()) == invite
    assert given(contacts=contact).contacts == (contact,)


def test_only_a_run_for_one_machine_shares_loopback_addresses():
    addresses = ("127.0.0.1:1", "/ip4/127.0.0.1/tcp/2", "http://localhost:3", "[::1]:4", MADDR)
    assert shareable("a.example:1", addresses) == (MADDR,)
    assert shareable("127.0.0.1:1", addresses) == addresses


def test_a_container_shares_only_a_dht_port_that_may_be_mapped():
    assert not reachable_maddrs(given(**CONTAINER), 31340, [MADDR])
    assert reachable_maddrs(given(**CONTAINER, dht_port=31341), 31340, [MADDR]) == [MADDR]
    assert "--dht-announce" in dht_warning(given(**CONTAINER, dht_port=31341), 31340)
    assert not dht_warning(given(**CONTAINER, dht_port=31341, dht_announce="40002"), 31340)


@pytest.mark.parametrize(
    ("outside", "expected"),
    [
        ("40002", "/ip4/192.0.2.1/tcp/40002"),
        ("192.0.2.9:40002", "/ip4/192.0.2.9/tcp/40002"),
        ("[2001:db8::1]:40002", "/ip6/2001:db8::1/tcp/40002"),
    ],
)
def test_the_outside_dht_port_is_announced(outside, expected):
    assert directory_addresses(given(**CONTAINER, dht_port=31341, dht_announce=outside)).announce == (expected,)


@pytest.mark.parametrize(("flags", "remedy"), [(CONTAINER, "--dht-port"), ({"relay": RELAY}, "leave it out")])
def test_an_outside_dht_port_needs_an_inside_one(flags, remedy):
    with pytest.raises(ConfigError, match=remedy):
        directory_addresses(given(**flags, dht_announce="40002"))


def test_several_relays_may_be_given_as_a_list_or_with_commas():
    other = RELAY.replace("relay.example", "other.example")
    assert given(relay=[RELAY, other, RELAY]) == given(relay=f"{RELAY}, {other}")
    assert bootstraps_of(given(relay=[RELAY, other])) == ("http://relay.example:31331", "http://other.example:31331")


@pytest.mark.parametrize(
    ("relays", "remedy"),
    [
        ([f"{RELAY[:-1]}{n}" for n in range(5)], "at most 4"),
        ([RELAY, RELAY.replace("0123", "3210")], "two secrets"),
        ([RELAY, ""], "relay://SECRET@HOST:PORT"),
    ],
)
def test_a_wrong_list_of_relays_is_refused_without_showing_a_secret(relays, remedy):
    with pytest.raises(ConfigError, match=remedy) as caught:
        given(relay=relays)
    assert SECRET not in str(caught.value)
